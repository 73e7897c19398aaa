"""`foodctl drill`: let the cluster fence this node, and measure when it went off and how long writes paused.

command.py checks the cluster and starts worker.py, which freezes this node (processes.py) and keeps a journal on disk
(journal.py). After the reboot, report.py turns the journal into a result, and stores that in a node attribute. The
guardian has that done through __main__.py, and reports a failure as a health condition (food/guardian/drill_watch.py).

procedure.py decides what the worker does, and verdict.py judges the journal. Neither does I/O. The attribute's format
is in ../facts/drill_result.py, and ../facts/drill_times.py derives from it what `foodctl setup` and the doctor need.

Invariants:
- The drill only stops and continues this node's own processes. It never resets or powers off a machine.
- Corosync is frozen first, so this node cannot fence a peer, and is fenced however early the drill is killed.
- Nothing continues unless a peer has confirmed that no fencing is pending or reported.
- A drill passes only if it ran until the machine went off, and that was before the cluster continued.
- A failure or a lie is reported until a later drill refutes it, or an operator clears it. Neither prevents that drill.
"""
