"""etcd's services on top of food, one module or package each. fast_path.py handles the most common calls of kv.py."""
