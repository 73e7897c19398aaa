"""Small files that operators or other processes write."""
