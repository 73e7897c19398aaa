"""`foodctl doctor`: what in a cluster's configuration endangers food's data or its failover.

Only reading.py, diagnosis.py and scheduler.py run tools and open files.
The other modules are pure: they judge the `Facts`.
"""
