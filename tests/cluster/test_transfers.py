"""32 threads in four processes move amounts with `transact`, while the default pair loses power and moves."""

import shutil

import pytest
from cluster.pairs import victim_and_survivor
from cluster.takeovers import wait_takeover_ready
from support import bank
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]


def test_the_total_stays_and_no_thread_starves_through_a_move_and_a_power_loss(ready_pair, readable_path, figures):
    pair, lab = ready_pair, ready_pair.lab
    endpoints = ",".join(f"{lab.address(node)}:{pair.client_port}" for node in pair.hosts)
    env = pair.client_env(readable_path) | {"FOOD_ENDPOINTS": endpoints, "PYTHONPATH": "/usr/local/lib/food"}
    argv = ["python3", shutil.copy(bank.__file__, readable_path)]
    with bank.running(argv, lambda *words: pair.operator("foodctl", "put", *words), lab.popen_client, env=env) as check:
        check()
        first = pair.primary()
        pair.operator("foodctl", "switchover")
        pair.wait_primary_not(first)
        check()
        wait_takeover_ready(pair)
        victim, survivor = victim_and_survivor(pair, "primary")
        lab.kill(victim)
        check()
        assert pair.wait_primary_not(victim) == survivor
        for name, value in check().items():
            figures(name, value, "")
    pair.repair()
    pair.assert_converged()
    pair.empty_store()
