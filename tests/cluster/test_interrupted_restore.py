"""Tests that a killed remote restore's grant to the shared key outlasts a failover, and is revoked by --give-up."""

from __future__ import annotations

import pytest
from cluster.operations import Cluster
from lab import packages
from support.marks import only_long
from support.paths import ROOT

pytestmark = pytest.mark.cluster

KILLED_AFTER_FIRST_KEYS = """
import os, sys
from food.foodctl.backups.restore import Restore
from food.foodctl.command_line import main
one_round = Restore._round
Restore._round = lambda *args: (one_round(*args), os._exit(137))
sys.exit(main(sys.argv[1:]))
"""


@only_long
def test_shared_key_loses_the_root_role_when_a_restore_is_aborted(settled: Cluster) -> None:
    lab, node = settled.lab, settled.primary()
    endpoints = ",".join(f"{lab.address(name)}:{settled.client_port}" for name in settled.hosts)
    env = {**settled.client_env(settled.directory), "FOOD_ENDPOINTS": endpoints, "PYTHONPATH": str(ROOT)}

    def with_shared_key(*words: str, backup: str | None = None) -> int:
        argv = [packages.PYTHON, "-c", KILLED_AFTER_FIRST_KEYS, *words]
        return lab.run_client(argv, env=env, input=backup, check=False).returncode

    def remove_users_and_keys() -> None:
        for line in ("restore --give-up", "auth disable", "user grant-role shared root", "user delete root"):
            lab.run(node, ["foodctl", *line.split()], check=False)
        settled.empty_store()

    try:
        for line in ("put secret 1", "auth enable", "user revoke-role shared root"):
            settled.operator("foodctl", *line.split(), node=node)
        backup = settled.operator("foodctl", "backup", "-", node=node)
        remove_users_and_keys()

        assert with_shared_key("restore", "-", backup=backup) == 137
        settled.operator("foodctl", "switchover", node=node)
        settled.wait_state(settled.wait_primary_not(node), "restore unfinished")
        assert with_shared_key("user", "list") == 0
        settled.operator("foodctl", "restore", "--give-up", node=node)
        assert with_shared_key("get", "secret") == 6 and not settled.operator("foodctl", "lease", "list")
    finally:
        remove_users_and_keys()
