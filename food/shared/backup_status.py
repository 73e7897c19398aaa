"""The file in which a scheduled backup tells its node's guardian that it has failed, or when it will be overdue."""

import json
import os

BACKUP_STATUS_FILE = "/etc/food/{}.backup-note"  # by the clone's name, on a node that makes backups on a schedule
BACKUP = "scheduled backup"  # how each text in it begins
NOTE_BYTES = 2048


def write_backup_status(path: str, trouble: str, from_s: float) -> None:
    """From that time on, food-state shows the trouble. It is overwritten in place, which works on a full disk."""
    text = "".join(char if char.isascii() and char.isprintable() else "?" for char in trouble[: NOTE_BYTES // 4])
    data = json.dumps({"trouble": f"{BACKUP} {text}", "from": from_s}).encode().ljust(NOTE_BYTES)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb", buffering=0) as file:
        file.write(data)
        os.fsync(file.fileno())


def read_backup_status(path: str) -> tuple[str, float] | None:
    """None if there is none."""
    try:
        with open(path, "rb") as file:
            note = json.loads(file.read(NOTE_BYTES))
        return str(note["trouble"]), float(note["from"])
    except (FileNotFoundError, NotADirectoryError, PermissionError):  # the last: a trial as an ordinary user
        return None
    except (OSError, ValueError, LookupError, TypeError):
        return f"{BACKUP}: {path} is unreadable: make a backup, or remove that file", 0.0
