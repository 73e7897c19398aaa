"""Decisions about clients' requests that are not replicated: whether a write is admitted, and when a watch returns."""
