"""A search of the real core's states for harm that a client can see. tests.md says how to run it.

A world (world.py) changes only through small actions (actions.py), which know nothing about the protocol's rules.
explorer.py keeps one world for each fingerprint, and continues from rare ones with random walks and end games.
harm.py lists what the oracles report, and traces.py shrinks and prints a failure.
"""
