"""Each keeper looks after one thing in Pacemaker or Corosync, by comparing what is wanted with what is there.

They are pure: base.py says how they are driven, and ../reconciler.py drives them.
"""
