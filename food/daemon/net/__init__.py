"""The daemon's sockets (transport.py), connection authentication (authenticator.py) and peer encoding (wire.py).

peer_releases.py decides which peers are recent enough to work with.
"""
