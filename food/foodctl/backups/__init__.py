"""`foodctl backup`, `check-backup` and `restore`. Begin with commands.py.

food's own files (file.py) are written by save.py and rotation.py, and restored by restore*.py. etcd_*.py do the same
for snapshots of etcd. alarm.py, directory.py, unit_settings.py and upload.py support rotation.py's scheduled backups.
import_steps.py loads a file of either format into an empty cluster, and replace*.py into a cluster that is in use.
"""
