"""Access to food's daemons: sending requests (daemons.py), the calling user (caller.py), and cluster state."""
