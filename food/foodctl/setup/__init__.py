"""`foodctl setup`: create or complete the clone, with the cluster settings that make it safe.

Begin with command.py. plan.py, fencing_delay.py and refusals.py do no I/O: they evaluate the `Facts`.
planner.py tries the changes on a copy of the CIB (draft.py), which the doctor's checks then examine.

Invariants:
- The cluster's configuration changes at most once, atomically, and only if it is still the one that the plan was made
  from. So a killed command has applied the whole plan or nothing, and never overwrites another administrator's change.
- A plan is applied only if the doctor finds no danger in its result, and if a second run would plan nothing.
"""
