"""`foodctl setup`: create or complete the clone, with the cluster settings that make it safe.

Begin with command.py. defaults.py chooses a new clone's parameters. plan.py, fencing_delay.py, gate.py and mail.py
derive the changes from the `Facts`. planner.py tries them on a copy of the CIB (draft.py), and has the scheduler
simulate the result. refusals.py then runs the doctor's checks on that copy and on this host.
witness_command.py is `foodctl witness`, the step before.

Invariants:
- A plan changes the cluster's configuration atomically, and only if that is still the one that the plan was made from.
  So a killed command has applied the whole plan or nothing, and never overwrites another administrator's change.
- The command applies one plan. Only a default that does not work on another node is withdrawn by a second one.
- A plan is applied only if the doctor finds no danger in its result, and if a second run would plan nothing.
- The doctor does not warn about a value that the plan sets.
- If the scheduler would stop a resource other than a fence device, the operator must agree to that.
"""
