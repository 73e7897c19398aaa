"""The few lines of sh in front of the installed agent. They make one file that both sh and Python can run.

- Workaround: sh prints the metadata, to keep that action short. Pacemaker's controller runs it before each start, and
  crashes if a cleanup arrives meanwhile.
  Versions: Pacemaker 2.1.5 and later.
  Test: tests/cluster/controller-crash
- Python compiles a script on every run. So the actions that a failover waits for use bytecode that is cached in
  /run/food. A stop depends on nothing but the file itself.
"""

from __future__ import annotations

import shlex
import subprocess
import sys

# Python compares the copy with the file's time and size. A full /run can leave half of one.
LOADER = """import sys
from importlib.machinery import SourceFileLoader
_, copies, *sys.argv = sys.argv
loader = SourceFileLoader("agent", sys.argv[0])
sys.pycache_prefix = copies
try:
    code = loader.get_code("agent")
except (EOFError, ImportError, TypeError, ValueError):
    code = compile(loader.get_data(loader.path), loader.path, "exec")
sys.pycache_prefix = None
exec(code, {"__name__": "__main__", "__file__": loader.path})"""
LAST_LINE = "# The end of what sh skips."
# For Python, all of this is a comment and a string. -O: nobody else must be able to put code there.
FRONT = """#!/bin/sh
''':' # food install wrote these lines of sh. The agent itself follows, in Python.
run=${{FOOD_RUN_DIR:-/run/food}}
case $* in
    meta-data) printf %s {metadata}; exit ;;
    monitor | promote | demote | notify)
        umask 022
        [ ! -O "$run" ] || exec {python} -Ic {loader} "$run/.compiled" "$0" "$@" ;;
esac
exec {python} -Es "$0" "$@"
: <<'{last_line}'
'''
"""


def with_front(agent: str, python: str) -> str:
    """`agent` is the source without its first line."""
    metadata = subprocess.check_output([sys.executable, "-I", "-", "meta-data"], input=agent, encoding="utf-8")
    words = {"metadata": shlex.quote(metadata), "python": shlex.quote(python), "loader": shlex.quote(LOADER)}
    return f"{FRONT.format(last_line=LAST_LINE, **words)}{agent}{LAST_LINE}\n"
