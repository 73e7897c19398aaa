"""The daemon: the event loop and I/O around the pure core. It runs as the user food. Start with daemon.py.

net/ contains the sockets, storage/ the on-disk store, scrub/ its verification, clients/ the handling of client
requests, and memory/ the memory control. control/ talks to the agent, the guardian, the witness and the fence gate, and
health/ reports on the node. The other modules keep time, or run in the fence gate's own process.
"""
