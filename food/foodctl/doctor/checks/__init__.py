"""The checks that turn facts into findings. Only those in host/ do I/O.

run.py calls them all, and also those in food/pacemaker/checks.
"""
