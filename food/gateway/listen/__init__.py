"""The listeners: accept connections, handle TLS, identify the client, and hand over to a server in ../transport."""
