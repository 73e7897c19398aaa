"""The messages between food's processes, and their encoding."""
