"""Starts the commands that inject random faults, on a machine that may lack their packages."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Callable

from lab import LabError, packages


def launch(name: str, main: Callable[[], int]) -> int:
    """Install what the lab needs, run `main` with the lab's Python, and return the exit code.

    `main` must import food itself, because its libraries may have been installed only now.
    """
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    sys.stdout.reconfigure(line_buffering=True)
    try:
        packages.require_root()
        packages.ensure()
        if sys.executable != packages.PYTHON:
            os.execv(packages.PYTHON, [packages.PYTHON, *sys.argv])
        return main()
    except LabError as error:
        print(f"{name}: {error}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print(f"{name}: interrupted; any lab that it started was torn down", file=sys.stderr)
        return 130
