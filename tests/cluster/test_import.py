"""An import from an etcd snapshot, during which the primary's node loses its power."""

from __future__ import annotations

import json
import os
import signal

import pytest
from cluster.operations import Cluster
from lab import Lab
from support.imports import content
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

FILE, KEYS = "/var/lib/food/etcd.db", 200_000


def test_an_import_is_finished_after_a_failover(tmp_path):
    wanted = content(0, keys=KEYS, value_bytes=8)
    wanted = wanted._replace(rows=[[*row[:5], row[5] if at % 10 == 0 else 0] for at, row in enumerate(wanted.rows)])
    with Lab("import", 3, install=True, token_ms=3000) as lab:
        cluster = Cluster(lab)
        cluster.directory = tmp_path
        cluster.create()
        cluster.settle()
        old, here = cluster.primary(), cluster.backups()[0]
        wanted.save(lab.path(here, FILE))
        with lab.popen(here, ["foodctl", "restore", FILE]) as first:
            try:
                cluster.wait(lambda: cluster.status(here).get("import", {}).get("keys"), "the import's first keys", 120)
                first.send_signal(signal.SIGSTOP)  # otherwise it might finish before the power loss
                assert cluster.status(here)["import"]["keys"] < KEYS
                lab.kill(old)
                cluster.wait_primary_not(old)
            finally:
                first.kill()
                os.kill(first.pid, signal.SIGCONT)  # nsenter stops together with its program
        checked = lab.run(here, ["foodctl", "check"], check=False)
        cluster.log(checked.stdout)
        assert checked.returncode == 2 and "UNFINISHED" in checked.stdout
        assert "unfinished" in lab.run(here, ["foodctl", "list", "--count"], check=False).stderr
        cluster.wait_state(cluster.primary(), "import unfinished")
        said = lab.run(here, ["foodctl", "--timeout", "60", "restore", FILE], timeout_s=300).stdout
        cluster.log(said)
        assert said.startswith("200,000 keys and 5 leases imported; an earlier run had imported")
        cluster.repair()
        cluster.assert_converged()
        listed = json.loads(lab.run(old, ["foodctl", "--output", "json", "list", "--keys-only"], timeout_s=300).stdout)
        assert [(one["key"].encode(), one["revision"]) for one in listed] == [(row[0], row[2]) for row in wanted.rows]
