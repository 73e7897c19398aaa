"""The shell launcher that precedes the installed agent. Together they form one file that both sh and Python can run.

- Workaround: sh prints the metadata, to keep that action short. Pacemaker's controller runs it before each start, and
  crashes if a cleanup arrives meanwhile.
  Versions: Pacemaker 2.1.5 and later.
  Test: tests/cluster/controller-crash
- Python compiles a script on every run. So most actions use bytecode that is cached in /run/food.
- A stop depends on nothing but the file itself. Like validate-all, it skips site-packages (-S), unless an adopted
  daemon may have to be released.
- If the installed Python was removed or replaced by one that is too old, another one runs the agent. Otherwise monitor
  and stop would fail, and Pacemaker would fence a healthy node. A start still fails, and says why.
"""

from __future__ import annotations

import shlex
import subprocess
import sys

# Python validates the cached bytecode by the source's mtime and size. A full /run can leave a truncated cache file.
LOADER = """import gc, sys
gc.disable()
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
SPARE_PYTHONS = ("/usr/bin/python3.[2-9][0-9]", "/usr/bin/python3.1[1-9]")  # patterns for both sh and glob
LAST_LINE = "# The end of what sh skips."
# For Python, the lines of sh are a comment and a string. -O: nobody else must be able to put code there.
LAUNCHER = """#!/bin/sh
''':' # food install wrote these lines of sh. The agent itself follows, in Python.
run=${{FOOD_RUN_DIR:-/run/food}}
python={python}
[ -x "$python" ] || for spare in {spare_patterns}; do [ ! -x "$spare" ] || python=$spare; done
case $* in
    meta-data) printf %s {metadata}; exit ;;
    stop | validate-all)
        for adopted in "$run"/*/adopted; do [ -e "$adopted" ] || exec "$python" -EsS "$0" "$@"; done ;;
    *)
        umask 022
        [ ! -O "$run" ] || exec "$python" -Ic {loader} "$run/.compiled" "$0" "$@" ;;
esac
exec "$python" -Es "$0" "$@"
: <<'{last_line}'
'''
import os, sys
if sys.version_info < (3, 11) and sys.argv[1:] not in (["start"], ["validate-all"]):
    import glob
    for spare in [path for pattern in {spare_tuple} for path in glob.glob(pattern)][-1:]:
        if spare != sys.executable:
            os.execv(spare, [spare, "-Es"] + sys.argv)
"""


def with_launcher(agent: str, python: str) -> str:
    """Return the agent's source wrapped in a shell launcher, as one file that both sh and Python can run.

    The launcher starts the agent with the interpreter `python`, and prints the OCF metadata itself. This runs the agent
    once to obtain that metadata. `agent` must not include its shebang line.
    """
    metadata = subprocess.check_output([sys.executable, "-I", "-", "meta-data"], input=agent, encoding="utf-8")
    substitutions = {"metadata": shlex.quote(metadata), "python": shlex.quote(python), "loader": shlex.quote(LOADER)}
    substitutions |= {"spare_patterns": " ".join(SPARE_PYTHONS), "spare_tuple": repr(SPARE_PYTHONS)}
    return f"{LAUNCHER.format(last_line=LAST_LINE, **substitutions)}{agent}{LAST_LINE}\n"
