"""Recognizes fapolicyd, whose usual rules let only root load code that no package has installed."""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable

PID_FILE = "/run/fapolicyd.pid"
TRUST_FILE = "/etc/fapolicyd/trust.d/food"
# What an unprivileged user loads. /opt/food may hold several environments, and a running daemon may use an older one.
INSTALLED = ("/opt/food", "/usr/local/lib/food", "/usr/local/bin/food", "/usr/local/bin/foodctl")


def is_running() -> bool:
    return os.path.exists(PID_FILE)


def _trusted_packages() -> list[str]:
    """Return the directories of the Python packages that food's trust file lists."""
    try:
        with open(TRUST_FILE, errors="surrogateescape") as file:
            return re.findall(r"^(/.*)/__init__\.py \d+ \w+$", file.read(), re.M)
    except OSError:
        return []


def command_to_trust(python: str, more_paths: Iterable[str] = ()) -> str:
    """Return the shell command that makes fapolicyd trust food's files and the virtual environment of `python`.

    It starts with an empty trust file, because `--file add` would keep the old size and hash of an upgraded file. So it
    adds the libraries again that an earlier command has trusted.
    """
    home = os.path.dirname(os.path.dirname(python))
    environment = [home] if os.path.exists(f"{home}/pyvenv.cfg") else []
    wanted = (*INSTALLED, *environment, *_trusted_packages(), *more_paths)
    found = dict.fromkeys(path for path in wanted if os.path.exists(path))
    paths = [path for path in found if not any(path.startswith(f"{other}/") for other in found)]
    add = f'fapolicyd-cli --file add "$path" --trust-file {os.path.basename(TRUST_FILE)}'
    return f"rm -f {TRUST_FILE}; for path in {shlex.join(paths)}; do {add}; done; fapolicyd-cli --update"
