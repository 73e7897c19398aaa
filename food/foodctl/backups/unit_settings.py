"""Find settings in /etc/default/food-backup@ID that systemd does not pass to the backup.

systemd skips a line such as `export KEEP=90`. The unit's default then applies, and would delete wanted backups.
"""

from __future__ import annotations

import re
from collections.abc import Mapping

from food.shared.files.text_file import SAVE_AS_UTF8, UnreadableFile
from food.shared.unit_options import MARK, read_statements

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
    path = PATH.format(clone)
    try:
        statements = read_statements(path)
    except UnreadableFile as error:
        return f"{path} cannot be read: {error}"
    for line, name, value in statements:
        if "\ufffd" in f"{name}{value}":
            return f"{path}, line {line} makes systemd ignore the file: {SAVE_AS_UTF8}"
        name_parts = [word for word in re.findall(r"[a-z]+", name.lower()) if word not in PREFIXES]
        variable = VARIABLES.get(name_parts[0]) if name_parts else None
        is_bare_export = value is None and name.split()[:1] == ["export"]
        if not variable or is_bare_export or (name == variable and value is not None) or value == in_effect[variable]:
            continue
        if name.startswith(MARK):
            return f"{path}, line {line} has no effect: {SAVE_AS_UTF8} without a byte order mark"
        return f"{path}, line {line} has no effect: write exactly {variable}=VALUE, without `export`"
    return ""
