"""Read (reader.py) and write (writer.py) etcd's snapshot files. stored-formats.md describes the format."""
