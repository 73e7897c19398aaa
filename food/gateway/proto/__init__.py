"""etcd's protocol as data: its messages in protobuf and JSON, its errors, and the meaning of HTTP headers."""
