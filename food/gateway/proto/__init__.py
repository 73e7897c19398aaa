"""etcd's protocol as data: its messages in protobuf and JSON, its errors, and what HTTP's headers mean."""
