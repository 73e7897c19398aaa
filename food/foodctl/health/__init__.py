"""What a cluster's status means, for all commands that report on the cluster or wait for it.

evaluation.py decides the level and the line of `foodctl check`, and status_text.py formats the status for people.
stop.py decides whether a node may stop.
"""
