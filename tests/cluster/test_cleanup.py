"""The cleanup that the handbook advises, at the moment in which a plain one ends Pacemaker's controller.

tests/cluster/controller-crash shows that crash without food.
"""

from __future__ import annotations

import re

import pytest
from cluster.operations import AGENT, PACEMAKER_LOG, RESOURCE
from support import handbook
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

SLOW = "/run/slow/metadata"
# The controller reads the metadata before each start. This makes that take 5 s instead of a few milliseconds.
SLOW_AGENT = f"""#!/bin/sh
if [ "$1" = meta-data ] && [ -e {SLOW} ]; then mv {SLOW} {SLOW}.begun; sleep 5; fi
exec {AGENT}.real "$@"
"""


def test_the_advised_cleanup_waits_for_a_start_that_is_about_to_begin(settled_pair):
    pair, (backup,) = settled_pair, settled_pair.backups()
    page = handbook.section("guides/outage.md", "crm_mon lists a failed action of food")
    (command,) = re.findall(r"^ *(crm_resource .*--cleanup.*)", page, re.M)
    mark, daemon = pair.mark(), pair.daemon(backup)
    pair.sh(backup, "install -d -o hacluster /run/slow")
    pair.sh(backup, f"mv {AGENT} {AGENT}.real; install -m 755 /dev/stdin {AGENT}; touch {SLOW}", input=SLOW_AGENT)
    try:
        pair.operator("crm_resource", "--fail", "--resource", RESOURCE, "--node", backup)
        pair.sh(backup, f"until rm {SLOW}.begun 2>/dev/null; do sleep 0.05; done; {command}", timeout_s=120)
        pair.settle()
    finally:
        pair.sh(backup, f"mv {AGENT}.real {AGENT}")
    assert pair.daemon(backup) != daemon and not pair.failures()
    assert b"Could not initiate start" not in pair.lab.path(backup, PACEMAKER_LOG).read_bytes()[mark[backup] :]
