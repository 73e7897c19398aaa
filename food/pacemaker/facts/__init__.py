"""The facts about a cluster. Nothing is changed or judged.

model.py declares `Facts`. queries.py collects them, with scheduler.py and sbd_config.py. The other modules do no I/O:
they derive what follows from the facts, such as where a resource may run, or which devices fence a node.
"""
