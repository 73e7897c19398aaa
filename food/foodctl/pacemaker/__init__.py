"""Pacemaker as foodctl sees it: its CIB, its tools, and the commands and constraints that change the CIB."""
