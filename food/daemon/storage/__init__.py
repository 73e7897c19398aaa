"""The node's on-disk storage. Start with store.py, which persists the core's `Save` requests.

database.py          the SQLite file: opening, checks (also sqlite_wal.py), checkpoints
segments.py          the state's keys
staging.py           snapshots that are being received
history_files.py     the history, beside the database
defragmenter.py      returns unused space to the file system
migrations.py        converts the earliest on-disk formats when a store is opened
low_memory_start.py  detects that the previous start ran out of memory
checks.py            verifies the files of a running daemon, from another process
trial_start.py       the most thorough of those checks
opening.py           opens the store at a start, and repairs or quarantines a damaged one
damaged_segments.py  reads what is left of damaged segments, for the next two and for a salvage
mending.py           opens a store whose damage is only in obsolete data
rewrite.py           replaces a damaged database with one written from memory
watermark.py         shows whether a store has lost saves
salvage.py           reads a store offline, for `food salvage`
damaged_salvage.py   the same for a damaged store
damaged_copy.py      makes a copy of a damaged database readable for that
__main__.py          identifies and compares stores, for the guardian
errors.py            storage exceptions and their messages
"""
