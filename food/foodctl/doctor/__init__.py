"""`foodctl doctor`: find cluster settings that endanger food's data or its failover.

Only gather.py, diagnosis.py and scheduler.py run tools and open files, and so do the modules that
examine this node's operating system: firewall.py, hardening.py, sbd_config.py and sbd_timeouts.py.
The other modules are pure: they evaluate the `Facts`.
"""
