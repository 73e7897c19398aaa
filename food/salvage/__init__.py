"""`food salvage`: write a backup file from the store of a stopped node. food/daemon/storage has the store's readers."""

# Releases up to 0.6.0 import this name late, when an upgrade may have replaced the files.
from food.salvage.command import main as main
