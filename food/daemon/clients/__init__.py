"""Client request handling: requests.py passes requests to the core; the rest identifies callers and logs denials."""
