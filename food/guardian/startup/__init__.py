"""Startup checks, and the records of earlier starts: last good parameters, store location and bootstrap."""
