"""The daemon's sockets (transport.py), who may connect (authenticator.py), and the nodes' messages (wire.py)."""
