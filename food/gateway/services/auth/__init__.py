"""Authentication: etcd's Auth service (service.py), password checks (logins.py) and tokens (tokens.py)."""
