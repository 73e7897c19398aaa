"""Writes the timeline, whose rows and invariant are in food/conditions/timeline.py.

    service.py    tracks when a write could last be acknowledged
    recorder.py   appends the rows for the pauses and the times on one disk to the log
    causes.py     concludes why, from what the peers and Pacemaker have shown
    last_run.py   remembers across a restart how the last daemon on this node ended

Nothing in the protocol depends on this package. Only last_run.py does I/O.
"""
