"""Writes the timeline, whose rows and invariant are in food/conditions/timeline.py.

    service.py    tracks when a write could last be acknowledged
    refusals.py   tracks the times in which the primary refuses writes
    recorder.py   appends the rows to the log
    causes.py     concludes why, from foodctl's notices and from what the peers have shown
    last_run.py   remembers across a restart how the last daemon on this node ended

Nothing in the protocol depends on this package. Only last_run.py does I/O.
"""
