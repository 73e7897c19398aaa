"""A deterministic simulator around the real core: network, disks, clients, and a hostile cluster manager.

One seed defines one simulation run. All randomness derives from the seed, so a run replays
exactly. Start with simulation.py for random runs, and with scripted.py for scripted ones.
"""
