"""Controllers, each of which reconciles the desired and the observed state of one thing in Pacemaker or Corosync.

They do no I/O. base.py defines their interface, and ../reconciler.py drives them.
"""
