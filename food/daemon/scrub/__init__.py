"""Finds and repairs damage to the node's two copies of the data, in memory and on disk. Start with scrubber.py.

disk_scrubber.py  directs the process that reads the disk
process.py        that process
pace.py           how often, and how fast
record.py         what has been checked and found, across restarts
"""
