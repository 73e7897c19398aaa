"""The ports: accepts connections, does TLS, finds out who a client is, and hands it to a server in ../transport."""
