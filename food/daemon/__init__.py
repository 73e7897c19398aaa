"""The daemon: the event loop and I/O around the pure core. It runs as the user food. Start with daemon.py.

net/ contains the sockets, storage/ the on-disk store, clients/ the handling of client requests, and memory/ the memory
control. The other modules talk to the agent and the guardian, report the node's status, and keep time.
"""
