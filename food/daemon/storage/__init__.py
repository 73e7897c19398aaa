"""The node's disk. Begin with store.py, which saves what the core wants saved.

database.py       the SQLite file: opening, checks (also sqlite_wal.py), checkpoints
segments.py       the state's keys
staging.py        snapshots that are being received
history_files.py  the history, beside the database
defragmenter.py   gives unused space back
errors.py         what an operator reads when the disk fails
"""
