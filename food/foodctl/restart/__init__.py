"""`foodctl restart`: restart food on one node at a time, and on the primary last.

command.py runs the steps. plan.py has the rules for each, and simulates them beforehand.

Invariants:
- A step begins only if every member is in sync, a failover would work, and Pacemaker is idle.
- The primary is never stopped, unless it is the only member.
- A ban applies to one daemon process only, so Pacemaker starts food again without foodctl.
- That ban also tells the agent to leave the etcd gateway running. If the port closed even so, no step begins, and the
  restart of only some nodes does not end, before gRPC's clients have had time to return to it.
- No step begins, and the command does not succeed, while a node has a new condition or another resource has stopped.
- Success means that each node runs another process than when the command began. Nothing is remembered between runs.
"""
