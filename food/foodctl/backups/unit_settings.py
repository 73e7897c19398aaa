"""Find settings in /etc/default/food-backup@ID that systemd does not pass to the backup.

systemd skips a line such as `export KEEP=90`. The unit's default then applies, and would delete wanted backups.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from food.shared.files.text_file import UnreadableFile
from food.shared.unit_options import read_settings

PATH = "/etc/default/food-backup@{}"
# The variable that a name is meant to be, by the first word of that name.
VARIABLES = {"keep": "KEEP", "directory": "DIRECTORY", "dir": "DIRECTORY", "overdue": "OVERDUE_H"}
PREFIXES = {"export", "set", "declare", "x", "readonly", "environment", "food", "backup"}


def find_ignored_setting(clone: str, in_effect: Mapping[str, str]) -> str:
    """Describe the first line of /etc/default/food-backup@CLONE that systemd ignores, with its remedy, or return "".

    `in_effect` maps each variable to the value that the running backup uses. A line is not reported if its value is in
    effect anyway. That happens when a cron job reads the file with a shell, which accepts lines such as `export
    KEEP=90`.
    """

    def intended(name: str, value: str | None) -> str:
        words = [word for word in re.findall(r"[a-z]+", name.lower()) if word not in PREFIXES]
        variable = VARIABLES.get(words[0]) if words else None
        return f"{variable}=VALUE" if variable and value != in_effect[variable] else ""

    path = PATH.format(clone)
    try:
        list(read_settings(path, intended))
    except UnreadableFile as error:
        return f"{path}: {error}"
    return ""
