"""The gateway, which serves etcd's v3 API in front of food's daemons.

The page etcd-api.md lists what is supported. A request passes through listen/, transport/, api.py, services/ and
backend/, in that order. All of them use proto/, memory/ and scheduler.py.
"""
