"""etcd's snapshot files, read (reader.py) and written (writer.py). FORMAT.md describes them."""
