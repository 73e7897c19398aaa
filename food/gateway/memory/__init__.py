"""Limits on the gateway's memory: for partial requests, for unread responses, and for all large calls together."""
