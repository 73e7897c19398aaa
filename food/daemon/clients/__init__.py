"""Clients' requests: requests.py takes them to the core; the rest says who asks, and bounds the memory for them."""
