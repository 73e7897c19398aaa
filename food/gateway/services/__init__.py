"""etcd's services in food's terms, one module or folder each. express.py answers the commonest calls of kv.py."""
