"""The daemon's sockets (transport.py), connection authentication (authenticator.py) and peer encoding (wire.py)."""
