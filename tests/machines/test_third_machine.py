"""Two servers and a small third machine that never leads, with watchdogs and without a fence device."""

import time

import pytest
from machines.scenarios import FENCED, PROMOTED, RESET
from machines.setups import two_and_a_small_third

SETUP = two_and_a_small_third
THIRD = "n3"
MISSED = 100  # writes
RATE_S = 10


def test_stalled_third_node_delays_no_write(cluster, figure):
    def rate():
        began = time.monotonic()
        time.sleep(RATE_S)
        return load.acknowledged(began) / RATE_S

    daemon = cluster.daemon(THIRD)
    with cluster.writing() as load:
        began, usual = time.monotonic(), rate()
        cluster.lab.sh(THIRD, f"kill -STOP {daemon}")
        meanwhile = rate()
        cluster.lab.sh(THIRD, f"kill -CONT {daemon}")
    figure("writes", usual, "a second")
    figure("while the third stands still", meanwhile, "a second")
    assert meanwhile > usual / 2
    assert not cluster.lab.journal_matches(PROMOTED, began)


@pytest.mark.parametrize("role", ["primary", "backup", "third"])
def test_one_is_reset(cluster, figure, role):
    node = THIRD if role == "third" else cluster.node_as(role)[0]
    with cluster.writing() as load:
        began = time.monotonic()
        cluster.lab.reset(node)
        reported = cluster.lab.wait_for_journal(FENCED, began).at
        figure("from the report of the fencing until a write", cluster.wait_written(load, reported) - reported)
        figure("no write", load.gap_ms(began) / 1000)
    assert {line.node for line in cluster.lab.journal_matches(RESET, began)} == {node}
    assert not cluster.lab.journal_matches(PROMOTED, 0, THIRD)


def test_the_primary_dies_while_only_it_and_the_third_have_the_newest_writes(cluster):
    primary, backup = cluster.roles()
    with cluster.writing(writers=2, rate=3) as load:
        cluster.operator("crm_standby", "--node", backup, "--update", "on")
        cluster.wait(lambda: not cluster.runs(backup), f"the end of food on {backup}")
        left = time.monotonic()
        cluster.wait(lambda: load.acknowledged(left) > MISSED, "writes that it misses")
        cluster.lab.kill(primary)
        died = time.monotonic()
        cluster.operator("crm_standby", "--node", backup, "--delete", node=backup)
        cluster.wait_written(load, died)
        assert cluster.wait_primary_not(primary) == backup
        cluster.lab.start(primary)
    assert not cluster.lab.journal_matches(PROMOTED, 0, THIRD)


def test_the_last_node_resets_itself_and_serves_once_a_second_one_is_back(cluster):
    last, other = cluster.roles()
    with cluster.writing() as load:
        began = time.monotonic()
        cluster.lab.kill(other, THIRD)
        cluster.lab.wait_for_journal(RESET, began, last)
        cluster.lab.start(other)
        cluster.wait_written(load, time.monotonic())
        cluster.lab.start(THIRD)


def test_check_and_doctor_are_silent_and_the_third_sets_the_quota(cluster):
    cluster.assert_doctor_silent(THIRD)
    assert "3 of 3 in sync |" in cluster.operator("foodctl", "check", node=THIRD)
    assert THIRD in next(line for line in cluster.operator("foodctl", "status").splitlines() if "quota" in line)
