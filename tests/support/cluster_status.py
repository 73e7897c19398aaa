"""Fake tools that show a clone's state, which a takeover and the peer checks of two members need."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterable

from support.fake_cli import FakeCli, write_atomically
from support.paths import ROOT

CIBADMIN = """#!/bin/sh
[ "$*" = --query ] && exec cat "$FAKE_TOOLS/cib.xml"
case $* in *node_state*-next-keys*) cat "$FAKE_TOOLS/next-keys" 2>/dev/null || exit 105; exit 0 ;; esac
case $* in *--no-children*"@uname='n1'"*) suffix= ;; *--no-children*"@uname='n2'"*) suffix=.n2 ;;
    *--no-children*"@uname='n3'"*) suffix=.n3 ;; *self::clone*) exit 105 ;; *) exit 0 ;; esac
cd "$FAKE_TOOLS" || exit 1
read -r operation <operation$suffix
echo "<xpath-query><node_state in_ccm='true' crmd='online' join='member' expected='member'/>"
for name in food-store food-ended; do
    if read -r value 2>/dev/null <attribute.$name$suffix; then echo "<nvpair name='$name' value='$value'/>"; fi
done
echo "<lrm/>$operation</xpath-query>"
"""


def install(cli: FakeCli, nodes: Iterable[str]) -> None:
    """Show a quorate cluster that has fenced nobody, and would promote any node."""
    instances = "".join(f'<resource id="food" role="Unpromoted"><node name="{node}"/></resource>' for node in nodes)
    status = (
        f'<current_dc present="true" with_quorum="true"/><clone id="food-clone" multi_state="true">{instances}</clone>'
    )
    (cli.bin / "crm_mon").write_text(f"#!/bin/sh\necho '<pacemaker-result>{status}</pacemaker-result>'\n")
    (cli.bin / "stonith_admin").write_text("#!/bin/sh\necho '<pacemaker-result/>'\n")
    shutil.copy(ROOT / "tests/scores/3.xml", cli.directory / "cib.xml")  # for the real crm_simulate
    (cli.bin / "cibadmin").write_text(CIBADMIN)


def record_operation(cli: FakeCli, node: str, operation: str) -> None:
    """Show a successful operation as the node's last."""
    stamp = f'last-rc-change="{time.time():.0f}" call-id="{time.monotonic_ns() // 1_000_000}"'
    text = f'<lrm_rsc_op id="food_last_0" operation="{operation}" rc-code="0" op-status="0" {stamp}/>\n'
    write_atomically(cli.directory / ("operation" if node == "n1" else f"operation.{node}"), text)
