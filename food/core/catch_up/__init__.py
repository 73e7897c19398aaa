"""Catch-up of a member that lacks entries: the receiver, the sender, and the sender's throttle."""
