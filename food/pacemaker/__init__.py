"""What the guardian and foodctl know about Pacemaker: its CIB, its tools, its scheduler and its fencing.

The guardian imports some of these modules at every start, so this file imports nothing.
"""
