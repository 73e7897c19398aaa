"""A simulated world around the shipped core: network, disks, clients, and a hostile cluster manager.

One seed is one world. Everything random comes from the seed's generator, so a seed replays exactly. To begin, read
simulation.py for chance and scripted.py for scripts.
"""
