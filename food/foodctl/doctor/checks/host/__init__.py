"""The checks that examine this node's operating system."""
