"""The checks that turn facts into findings. run.py calls them all. Only those in host/ do I/O."""
