"""The recipes of deploy/recipes as they are written, with pcs: a virtual IP, and the alert agent."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from cluster import doctor, recipes, takeovers
from cluster.operations import CLONE, Cluster, assert_clean, pattern_of
from cluster.page_reader import code_blocks
from cluster.pairs import other, wait_served
from support.marks import only_long
from support.paths import ROOT

from food.conditions.catalog import Code

pytestmark = pytest.mark.cluster

VIP_RESOURCE = "food-vip"
MAILBOX = "/var/log/mailbox"  # survives a power loss
MAIL = f'#!/bin/sh\necho "$(date +%s.%N)|$3|$2|$(cat)" >>{MAILBOX}\n'  # in place of `mail -s SUBJECT RECIPIENT`


@pytest.fixture(scope="module")
def recommended(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("pair"), takeovers.TAKEOVER) as cluster:
        yield cluster


@pytest.fixture
def pair(recommended: Cluster) -> Cluster:
    recommended.repair()
    takeovers.wait_takeover_ready(recommended)
    return recommended


@pytest.fixture
def without_vip(settled: Cluster) -> Iterator[Cluster]:
    """Provide the cluster, and remove the virtual IP after the test."""
    yield settled
    node = settled.on()[0]
    settled.lab.run(node, ["pcs", "resource", "delete", VIP_RESOURCE], check=False, timeout_s=90)
    settled.set_parameters(client_addresses="")


@only_long
def test_a_virtual_ip_follows_the_primary(without_vip: Cluster) -> None:
    cluster = without_vip
    before = recipes.undisturbed(cluster)
    with cluster.load(writers=2, readers=1) as load:
        for line in recipes.shell("vip.pcs.sh"):
            cluster.operator("sh", "-ec", line)
        recipes.wait_vip(cluster)
        recipes.wait_listening_on_vip(cluster)
        cluster.settle()
        assert recipes.undisturbed(cluster) == before, "the recipe disturbed the clone"
    assert_clean(load)
    recipes.assert_sane(cluster)
    doctor.assert_silent(cluster)

    with recipes.only_the_vip(cluster.lab), cluster.load(at=recipes.VIP) as load:
        cluster.operator("pcs", "resource", "move", CLONE, "--promoted")
        cluster.settle()
        recipes.wait_vip(cluster)
        wait_served(cluster, load)
        old = cluster.primary()
        cluster.kill(old)
        cluster.wait_primary_not(old)
        recipes.wait_vip(cluster)
        wait_served(cluster, load)
        cluster.settle()
    assert_clean(load)


@only_long
def test_a_client_of_the_virtual_ip_gets_through_a_move_a_standby_a_restart_and_a_power_loss(pair: Cluster) -> None:
    for line in recipes.shell("vip.pcs.sh"):
        pair.operator("sh", "-ec", line)
    recipes.wait_vip(pair)
    recipes.wait_listening_on_vip(pair)

    def assert_served() -> None:
        recipes.wait_vip(pair)
        wait_served(pair, load)

    with recipes.only_the_vip(pair.lab), pair.load(at=recipes.VIP) as load:
        pair.operator("foodctl", "switchover", other(pair, pair.primary()))
        assert_served()
        pair.settle()
        takeovers.wait_takeover_ready(pair)

        pair.standby(old := pair.primary())
        pair.wait_primary_not(old)
        assert_served()
        pair.standby(old, on=False)
        pair.settle()

        pair.operator("foodctl", "restart", "--yes")
        assert_served()
        pair.settle()
        takeovers.wait_takeover_ready(pair)
        assert not pair.failures()

        pair.lab.kill(old := pair.primary())
        pair.wait_primary_not(old)
        assert_served()
    assert_clean(load)


def read_mails(cluster: Cluster) -> list[tuple[str, str]]:
    """Return the subject and the text of each mail that any node has sent, oldest first."""
    lines = [line for node in cluster.hosts for line in cluster.lab.path(node, MAILBOX).read_text().splitlines()]
    mails = [line.split("|", 3) for line in sorted(lines)]
    assert all(recipient == "ops@example.com" for _, recipient, _, _ in mails)
    return [(subject, text) for _, _, subject, text in mails]


@only_long
def test_the_alert_reports_each_change_of_health_and_a_stopped_or_lost_node(pair: Cluster) -> None:
    page = (ROOT / "deploy/handbook/guides/monitoring.md").read_text()
    install, register = (code for _, kind, code in code_blocks(page, "Use Pacemaker's tools") if kind == "sh")
    for node in pair.hosts:
        pair.sh(node, "cat >/usr/bin/mail; chmod 755 /usr/bin/mail", input=MAIL)
        pair.sh(node, f"install -o hacluster /dev/null {MAILBOX}")
        script = f"cd /run; cat >alert-agent.sh; {install}"
        pair.sh(node, script, input=(recipes.RECIPES / "alert-agent.sh").read_text())
    pair.operator("sh", "-ec", register)
    recipes.assert_sane(pair)
    primary, (backup,) = pair.primary(), pair.backups()

    def mails_about(node: str) -> list[tuple[str, str]]:
        prefix = f"food on {node}: "
        return [
            (subject.removeprefix(prefix), text) for subject, text in read_mails(pair) if subject.startswith(prefix)
        ]

    def wait_mail(node: str, health: str) -> str:
        pair.wait(lambda: [one for one, _ in mails_about(node)[-1:]] == [health], f"a mail that {node} is {health}")
        return mails_about(node)[-1][1]

    with pair.with_property("stonith-enabled", "false", afterwards="true"):
        wait_mail(primary, "warning")
        pair.wait_state(primary, Code.BLOCKED_FENCING_DISABLED)
        pair.foodctl("check", code=1)
    wait_mail(primary, "ok")

    pair.operator("crm_resource", "--ban", "--promoted", "--resource", CLONE, "--node", backup)
    assert re.search(pattern_of(Code.BLOCKED_BANNED, node=backup), wait_mail(primary, "warning"))
    pair.operator("crm_resource", "--clear", "--resource", CLONE)
    assert wait_mail(primary, "ok").endswith("2 of 2 in sync")
    pair.foodctl("check", code=0)
    assert [health for health, _ in mails_about(primary)] == ["warning", "ok"] * 2

    pair.standby(backup)
    wait_mail(backup, "stopped")
    assert "ALONE" in wait_mail(primary, "warning")
    pair.standby(backup, on=False)
    wait_mail(backup, "ok")
    wait_mail(primary, "ok")

    takeovers.wait_takeover_ready(pair)
    pair.lab.kill(primary)
    wait_mail(primary, "lost")
    wait_mail(backup, "warning")
    print(*read_mails(pair), sep="\n")
