"""etcd's own integration tests, from Debian's sources, against food and against etcd. `run` says how."""
