"""Read (reader.py) and write (writer.py) etcd's snapshot files. FORMAT.md describes the format."""
