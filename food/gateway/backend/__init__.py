"""The way to food's daemons: how the gateway asks (daemons.py), for whom (caller.py), and what it knows of them."""
