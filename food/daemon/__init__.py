"""The daemon (user food): the loop around the core. Begin with daemon.py.

net/ has its sockets, storage/ its disk, clients/ the clients' requests. The modules beside them talk to the agent and
the guardian, describe the node to operators, and keep the time.
"""
