"""The gateway: etcd's v3 API in front of food's daemons. README.md beside this file says what works.

A request passes listen/, transport/, api.py, services/ and backend/, in this order. proto/ and memory/ serve them all.
"""
