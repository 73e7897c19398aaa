#!/bin/sh
# Copy a scheduled backup to rclone's encrypting remote food-backups, and read it back. The argument is the backup's
# path. guides/backup.md says how to install this script, and how to define the remote.
set -eu
export RCLONE_CONFIG=/etc/food/rclone.conf

rclone copy "$1" food-backups:
rclone check --download --one-way --log-level ERROR "$1" food-backups:
