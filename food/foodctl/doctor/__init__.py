"""`foodctl doctor`: find cluster settings that endanger food's data or its failover.

Begin with command.py. gather.py, diagnosis.py and scheduler.py query the cluster, through cli.py. firewall.py,
hardening.py, sbd_config.py and sbd_timeouts.py examine this node's operating system. The other modules do no I/O:
they evaluate the gathered `Facts`.
"""
