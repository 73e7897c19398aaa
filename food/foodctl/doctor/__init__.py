"""`foodctl doctor`: what in a cluster's configuration endangers food's data or its failover.

Only reading.py runs tools and opens files. The other modules are pure: they judge the `Facts` that it returns.
"""
