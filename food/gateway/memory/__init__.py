"""Bounds on the gateway's memory: for half-sent requests, for unread answers, and for all large calls together."""
