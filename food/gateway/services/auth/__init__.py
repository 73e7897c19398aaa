"""etcd's Auth service (service.py), the check of passwords (logins.py), and the tokens that a login gives."""
