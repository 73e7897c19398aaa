"""Run etcd's integration tests, from Debian's sources, against food and etcd. See `run` for usage."""
