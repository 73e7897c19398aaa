"""The shell around the core in virtual time: guardian and daemon against tools that are slow, fail or hang.

instance.py   one node's real guardian, and the daemon's real orders and answers to the agent
cli.py      what the cluster's tools do, and how long they take
pacemaker.py  which actions Pacemaker runs
simulation.py      the faults of a seed, and the oracle
"""
