"""etcd's services in food's terms, one module or folder each. fast_path.py answers the commonest calls of kv.py."""
