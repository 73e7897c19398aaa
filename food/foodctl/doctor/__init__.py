"""`foodctl doctor`: find cluster settings that endanger food's data or its failover. Begin with command.py."""
