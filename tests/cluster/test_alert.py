"""Count the alert's mails over both nodes of the default setup, while a failed upload stands as a warning on each."""

import time

import pytest
from cluster import recipes, takeovers
from cluster.mailbox import BROKEN, REFUSED, Mailbox
from cluster.pairs import other
from lab import witness
from support.marks import only_long

from food.alert.command import RETRY_S
from food.alert.facts import FAULT_S
from food.alert.watch import GATHER_S

pytestmark = [pytest.mark.cluster, only_long]

BACK = "all members are back"
FAILED_UPLOAD = """
printf '#!/bin/sh\\nexit 1\\n' | install -m 755 /dev/stdin /etc/food/food.backup-upload
mkdir -p /var/log/backups
! foodctl backup --keep 14 --overdue-h 26 /var/log/backups
"""


def headlines(subjects):
    return sorted(headline for subject in subjects for headline in subject.split("; "))


@pytest.fixture(scope="module")
def mailbox(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("pair"), takeovers.TAKEOVER) as cluster:
        takeovers.wait_takeover_ready(cluster)
        mailbox = Mailbox(cluster)
        mailbox.register()
        recipes.assert_sane(cluster)
        for node in cluster.hosts:
            cluster.sh(node, FAILED_UPLOAD)
        for node in cluster.hosts:
            assert "not uploaded" in mailbox.wait(f"backup failed on {node}")
        assert headlines(mailbox.take()) == ["backup failed on n1", "backup failed on n2"]
        assert "food-mail" not in cluster.sh("n1", "cibadmin --query"), "the record would make the scheduler run"
        yield mailbox


@pytest.fixture
def pair(mailbox):
    takeovers.wait_takeover_ready(mailbox.cluster)
    return mailbox.cluster


def primaries_since(pair, mark):
    return [f"{action.node} is primary" for action in pair.actions(mark, "promote")]


def test_planned_work_is_mailed_only_if_it_changes_the_primary(pair, mailbox):
    mark = pair.mark()
    pair.foodctl("restart", "--yes", code=0)
    changes = primaries_since(pair, mark)
    assert changes and mailbox.take() == changes

    with pair.with_property("maintenance-mode", "true"):
        pair.wait_state(pair.primary(), "maintenance mode")
        time.sleep(FAULT_S + GATHER_S)
    assert mailbox.take() == []

    backup = other(pair, pair.primary())
    pair.standby(backup)
    pair.wait_alone(pair.primary())
    time.sleep(FAULT_S + 2 * GATHER_S)
    assert mailbox.watching_nodes()  # it would mail a standby of five minutes
    pair.lab.signal(backup, "^pacemakerd", "TERM")
    pair.wait(lambda: not pair.lab.pids_of(backup, "^pacemakerd"), "Pacemaker's exit")
    pair.lab.kill(backup)
    time.sleep(FAULT_S)
    pair.lab.start(backup)
    pair.lab.wait_online()
    pair.standby(backup, on=False)
    takeovers.wait_takeover_ready(pair)
    assert mailbox.take() == []


def test_a_refresh_of_the_attributes_repeats_no_mail(pair, mailbox):
    """It runs the alerts of all attributes on the node that asks, as a guardian does if the CIB has lost some."""
    for node in pair.hosts:
        pair.sh(node, "attrd_updater --refresh")
        pair.wait(lambda node=node: node in mailbox.watching_nodes(), f"an alert on {node}")
    assert mailbox.take() == []


def test_a_crash_is_mailed_with_its_cause_and_its_end(pair, mailbox):
    primary = pair.primary()
    backup = other(pair, primary)
    pair.kill(primary)
    assert "signal" in mailbox.wait("failed")
    assert sorted(mailbox.take()) == [BACK, f"food failed on {primary}", f"{backup} is primary"]

    pair.kill(primary)  # which is now the backup node
    assert "signal" in mailbox.wait("failed")
    assert mailbox.take() == [f"food failed on {primary}", BACK]


def test_a_lost_witness_is_one_problem_of_both_nodes(pair, mailbox):
    witness.stop(pair.lab)
    mailbox.wait("witness")
    assert mailbox.take() == ["witness unreachable"]
    witness.start(pair.lab)
    mailbox.wait("RESOLVED")
    assert mailbox.take() == ["'witness unreachable' is over"]


def test_a_lost_primary_is_mailed_once(pair, mailbox):
    primary = pair.primary()
    pair.lab.kill(primary)
    mailbox.wait("is lost")
    mailbox.wait("is primary")
    assert sorted(mailbox.take()) == sorted([f"{primary} is lost", f"{other(pair, primary)} is primary"])
    pair.boot(primary)
    mailbox.wait(BACK)
    assert mailbox.take() == [BACK]


def test_a_loss_that_stops_writes_is_critical_from_the_first_mail_on(pair, mailbox):
    primary = pair.primary()
    witness.stop(pair.lab)
    mailbox.wait("a failover would not work")
    mailbox.take()
    pair.lab.kill(primary)
    assert "foodctl doctor" in mailbox.wait("is lost")
    assert f"CRITICAL: writes have stopped; {primary} is lost" in mailbox.new()[0][0]
    witness.start(pair.lab)
    mailbox.wait("writes have resumed")
    pair.boot(primary)
    mailbox.wait(BACK)
    assert headlines(mailbox.take()).count("writes have resumed") == 1


def test_the_other_node_mails_what_a_lost_node_could_not(pair, mailbox):
    def refusing_nodes():
        return [node for node in pair.hosts if pair.lab.path(node, REFUSED).read_text()]

    for node in pair.hosts:
        pair.sh(node, f"touch {BROKEN}")
    # Attributes' alerts run on the node that writes them to the CIB. A refresh would run them on the node that asks.
    pair.operator("attrd_updater", "--name=trigger", "--update=1")
    pair.wait(mailbox.watching_nodes, "an alert")
    (sender,) = mailbox.watching_nodes()
    survivor = other(pair, sender)
    pair.kill(survivor)
    pair.wait(lambda: sender in refusing_nodes(), "a failed mail")
    pair.wait(lambda: pair.failures(), "the recorded failure")
    takeovers.wait_takeover_ready(pair)

    pair.lab.kill(sender)
    pair.wait(lambda: survivor in refusing_nodes(), "a failed mail on the other node")
    pair.sh(survivor, f"rm {BROKEN}")
    mailbox.wait(f"{sender} is lost")
    pair.boot(sender)  # while a member is out, the alert waits five minutes before it calls the mailer repaired
    mailbox.wait(BACK)
    faults = [one for one in headlines(mailbox.take()) if "primary" not in one and "mail" not in one]
    assert faults == [BACK, f"food failed on {survivor}", f"{sender} is lost"]


def test_a_stop_of_the_whole_cluster_is_not_mailed(pair, mailbox):
    mark = pair.mark()
    for node in pair.hosts:
        pair.lab.signal(node, "^pacemakerd", "TERM")
    pair.wait(lambda: not any(pair.lab.pids_of(node, "^pacemakerd") for node in pair.hosts), "Pacemaker's exit")
    assert set(mailbox.take()) <= set(primaries_since(pair, mark))

    pair.lab.kill(*pair.hosts)
    takeovers.boot_all(pair)
    mailbox.wait("backup failed")
    assert headlines(mailbox.take()) == ["backup failed on n1", "backup failed on n2", f"{pair.primary()} is primary"]


def test_a_mail_that_is_due_while_corosync_awaits_a_lost_node_is_sent_once(pair, mailbox):
    for node in pair.hosts:
        pair.sh(node, f": >{REFUSED}; touch {BROKEN}")
    new_primary = other(pair, pair.primary())
    pair.foodctl("switchover", new_primary, code=0)

    def refusing_nodes():
        return [node for node in pair.hosts if pair.lab.path(node, REFUSED).read_text()]

    pair.wait(refusing_nodes, "a failed mail")
    sender = refusing_nodes()[0]
    time.sleep(RETRY_S - 2)  # the next attempt follows the loss within Corosync's token and consensus timeouts
    pair.lab.kill(other(pair, sender))
    pair.sh(sender, f"rm {BROKEN}")
    mailbox.wait("is lost")
    pair.boot(other(pair, sender))  # the alert runs until it has mailed the mailer's repair
    mailbox.wait(BACK)
    subjects = mailbox.take()
    assert any("is primary" in subject for subject in subjects) and len(subjects) == len({*subjects})
