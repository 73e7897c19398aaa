"""Tests that food-state and food-health agree with `foodctl check`, for every entry of the catalog."""

import string
import time

import pytest
from simulator.scripted import bootstrapped, paired
from simulator.shell.instance import NOTHING
from simulator.shell.simulation import Sockets
from support.marks import only_long, plain_cases
from support.problems import is_stated
from support.statuses import report

from food.client.status import Status
from food.conditions.catalog import Code
from food.conditions.entry import Kind, Severity, Trait
from food.conditions.quota import QuotaLimit
from food.core.state import growth
from food.daemon.control import guardian_client
from food.daemon.control.guardian_client import GuardianClient
from food.daemon.health import health_summary
from food.foodctl.health.evaluation import LEVEL_NAMES, evaluate_status
from food.shared.health import Writes

STEP_MS = 250
RELAYED_MS = 750  # until a poll has brought a condition to the primary
WRITTEN_MS = 2_500  # a poll, and the quiet time before a write
MINUTE_MS = 60_000
NOT_A_NODES_OWN = (Kind.CONCLUSION, Kind.PEER, Kind.FAILOVER, Kind.CLUSTER)
CONDITIONS = [code for code in Code if code.value.kind not in NOT_A_NODES_OWN and code.value.severity]
BLOCKERS = [code for code in Code if code.value.kind in (Kind.FAILOVER, Kind.WITNESS)]


def example(code):
    names = {name for _, name, _, _ in string.Formatter().parse(code.value.template) if name}
    return code(**dict.fromkeys(names, f"<{code}>"))


class Node:
    """A simulated node, with the attributes that its daemon has asked the guardian to write."""

    def __init__(self, simulated):
        self.simulated, self.health, self.writes = simulated, simulated.health, []
        self.replica = simulated.replica
        self.send = self.is_pending = NOTHING
        self.client = GuardianClient(self.replica, self.health, self, "food", NOTHING, simulated.now, external=False)
        self.replica.primary_tracker.wall_clock_offset_ms = int(time.time() * 1000) - simulated.now

    def request(self, attributes=(), look="", **_):
        if look:
            self.simulated.sim.show_running(self.simulated.name, look)
        if "food-state" in attributes:
            self.writes.append((attributes["food-state"], attributes["food-health"]))
            self.codes = attributes["food-problems"].split()
            self.service = attributes["food-writes"]

    state = property(lambda self: self.writes[-1][0])
    level = property(lambda self: self.writes[-1][1])


class Cluster:
    def __init__(self, sim):
        self.sim = sim
        sim.cluster.runs_peer_checks = False  # each node answers its own
        self.nodes = {name: Node(sim.node(name)) for name in sim.names}
        self.primary, *self.backups = self.nodes.values()

    @property
    def running(self):
        return {name: node for name, node in self.nodes.items() if node.simulated.up}

    def run(self, ms):
        for _ in range(ms // STEP_MS):
            for node in self.running.values():
                node.client.sync_with_pacemaker(node.simulated.now, action_pending=False)
            self.sim.run(STEP_MS)

    def check(self):
        answers = {name: report(self.sim.replica(name), Sockets(), self.sim.now) for name in self.running}
        return evaluate_status(
            Status(next((name for name in answers if self.sim.role(name) == "primary"), None), answers)
        )

    def agreed_level(self):
        """Return the check's level, after asserting that it is the worst food-health."""
        worst = max(Severity[node.level.upper()] for node in self.running.values())
        assert worst == self.check().level, ([node.writes[-1] for node in self.running.values()], self.check().line())
        return LEVEL_NAMES[worst].lower()


@pytest.fixture
def cluster():
    cluster = Cluster(bootstrapped(3))
    cluster.run(WRITTEN_MS)
    assert cluster.agreed_level() == "ok"
    return cluster


@pytest.fixture
def no_delay(monkeypatch):
    monkeypatch.setattr(health_summary, "LASTING_MS", dict.fromkeys(health_summary.LASTING_MS, 0))
    monkeypatch.setattr(health_summary, "JUDGE_INTERVAL_MS", 0)
    monkeypatch.setattr(guardian_client, "ATTRIBUTE_QUIET_MS", 0)


@only_long
@pytest.mark.parametrize("name", ["n1", "n3"])
def test_every_condition_has_the_level_that_the_check_gives_it(cluster, no_delay, name):
    node = cluster.nodes[name]
    for code in CONDITIONS:
        node.health.guardian_conditions = [condition := example(code)]
        cluster.run(RELAYED_MS)
        expected = condition.severity.name.lower() if node is cluster.primary else "warning"
        assert cluster.agreed_level() == node.level == cluster.primary.level == expected, code
        assert is_stated(condition, node.state) and str(code) in node.codes
        own = Writes.STOPPED if code.has(Trait.STOPS_WRITES) else Writes.ACCEPTED
        assert node.service == (own if node is cluster.primary else Writes.ELSEWHERE)


def test_every_failover_blocker_is_shown_in_the_words_of_the_check(cluster, no_delay, monkeypatch):
    for code in BLOCKERS:
        for backup in cluster.backups:
            monkeypatch.setattr(backup.health, "failover_blocker", lambda code=code: example(code))
        cluster.run(RELAYED_MS)
        sentence = cluster.check().text.removeprefix("n1 is primary, 3 of 3 in sync; ")
        effect = (
            "could not recover from losing n1" if code.has(Trait.ALLOWS_TAKEOVER) else "losing n1 would stop writes"
        )
        assert cluster.agreed_level() == "warning" and cluster.primary.codes == [str(code)], code
        assert is_stated(example(code), sentence) and effect in sentence
        assert cluster.primary.state.endswith(f"3 of 3 in sync; {sentence}")
    # `foodctl restart` bans a backup node only for as long as its food-state stays the same.
    assert [len(backup.writes) for backup in cluster.backups] == [1, 1]


def fill_store(cluster, percent):
    cluster.sim.propose("n1", b"x" * 1_000)
    cluster.run(STEP_MS)
    quota = cluster.primary.replica.raft.quota
    quota.limit = QuotaLimit(growth.size(cluster.primary.replica.local.state) * 100 // percent)
    quota._update_limit = NOTHING


def fill_disk(node):
    node.simulated.low_space_until_ms = node.simulated.sim.now + 2 * MINUTE_MS


def set_takeover(node):
    node.simulated.change_environment(takeover_ms=1_000)


def load_certificate(node, renewal_days, expiry_days):
    times = [int(time.time()) + days * 86_400 for days in (renewal_days, expiry_days)]
    node.health.on_guardian_packet({"expiries": {"etcd_cert": times}})


SITUATIONS = {  # how to cause it, the node that shows it, and the conclusion
    "no majority would be left": (lambda c: c.sim.node("n3").crash(), "n1", Code.FAILOVER_BLOCKED),
    "a backup node's disk is full": (lambda c: fill_disk(c.backups[0]), "n1", Code.PEERS_NEED_ATTENTION),
    "no backup node may take over": (lambda c: set_takeover(c.primary), "n1", Code.TAKEOVER_BLOCKED),
    "no node is promoted": (lambda c: c.sim.node("n1").crash(), "n2", Code.NO_PRIMARY),
    "the store is nearly full": (lambda c: fill_store(c, 85), "n1", Code.QUOTA_NEAR),
    "the store is full": (lambda c: fill_store(c, 100), "n1", Code.GROWTH_REFUSED),
    "the primary's disk is full": (lambda c: fill_disk(c.primary), "n1", Code.GROWTH_REFUSED),
    "a certificate is due": (lambda c: load_certificate(c.primary, -1, 9), "n1", Code.CERTIFICATE_DUE),
    "a certificate has expired": (lambda c: load_certificate(c.backups[0], -9, -1), "n2", Code.CERTIFICATE_EXPIRED),
}


def test_every_conclusion_has_a_situation():
    assert {code for *_, code in SITUATIONS.values()} == {code for code in Code if code.value.kind is Kind.CONCLUSION}


@plain_cases(1)
@pytest.mark.parametrize("situation", SITUATIONS)
def test_every_conclusion_is_written_within_a_minute(cluster, situation):
    cause, name, code = SITUATIONS[situation]
    cause(cluster)
    cluster.run(MINUTE_MS * 2 // 3)
    assert cluster.agreed_level() == cluster.nodes[name].level == code.value.severity.name.lower()
    # The remedy may be that of the cause.
    assert all(literal in cluster.nodes[name].state for literal, *_ in string.Formatter().parse(code.value.message))


def test_an_expiry_replaces_its_warning_at_once(cluster, monkeypatch):
    monkeypatch.setitem(health_summary.LASTING_MS, Severity.WARNING, 0)
    for days in (9, -1):
        load_certificate(cluster.primary, -2, days)
        cluster.run(WRITTEN_MS + 1_000)
    assert [level for _, level in cluster.primary.writes] == ["ok", "warning", "critical"]


@pytest.mark.parametrize("fill", [lambda c: fill_disk(c.primary), lambda c: fill_store(c, 100)], ids=["disk", "quota"])
def test_a_primary_that_refuses_growth_never_publishes_less_than_that(cluster, fill):
    """After an outage, the alert would otherwise mail that it is resolved."""
    earlier = len(cluster.primary.writes)
    fill(cluster)
    cluster.run(WRITTEN_MS + 1_000)
    assert {level for _, level in cluster.primary.writes[earlier:]} == {"critical"} == {cluster.agreed_level()}


def test_a_primary_without_a_majority_publishes_that_writes_have_stopped(cluster):
    assert [node.service for node in cluster.nodes.values()] == [Writes.ACCEPTED, Writes.ELSEWHERE, Writes.ELSEWHERE]
    for name in ("n2", "n3"):
        cluster.sim.node(name).crash()
    cluster.run(10_000)
    assert cluster.primary.service == Writes.STOPPED and cluster.check().level == Severity.CRITICAL


@only_long
def test_a_lost_backup_node_of_three_is_named_once(cluster):
    cluster.sim.node("n3").crash()
    cluster.run(MINUTE_MS // 4)
    for text in cluster.primary.state, cluster.check().text:
        assert is_stated(Code.PEER_DOWN(node="n3"), text) and text.count("n3") == 1 and "losing n1 or n2 " in text
        assert "network" not in text, "the primary cannot know that: the node may have been shut down"


@only_long
def test_a_blocker_is_shown_only_if_it_lasts_and_is_cleared_at_once():
    cluster = Cluster(paired())
    cluster.run(WRITTEN_MS)

    def ban_backup(ms):
        cluster.backups[0].client.status_poller.promotion_blocker = Code.BLOCKED_BY_SCHEDULER(node="n2")
        cluster.run(ms)
        assert cluster.check().level == Severity.WARNING
        cluster.backups[0].client.status_poller.promotion_blocker = None
        cluster.run(WRITTEN_MS + 1_000)

    ban_backup(5_000)
    ban_backup(5_000)
    assert [level for _, level in cluster.primary.writes] == ["ok"]
    ban_backup(15_000)
    assert [level for _, level in cluster.primary.writes] == ["ok", "warning", "ok"]


@only_long
def test_the_level_changes_only_with_the_text_and_a_failover_is_not_critical(cluster):
    cluster.sim.node("n1").crash()
    cluster.run(15_000)
    cluster.sim.promote("n2", "n2", "n3")
    cluster.run(MINUTE_MS // 2)
    for node in cluster.backups:
        states, levels = zip(*node.writes, strict=True)
        assert "critical" not in levels and all(map(str.__ne__, states, states[1:]))


@only_long
def test_a_standing_warning_does_not_let_a_brief_conclusion_through(cluster):
    load_certificate(cluster.primary, -1, 9)
    cluster.run(15_000)
    writes = [*cluster.primary.writes]
    cluster.backups[0].health.guardian_conditions = [example(Code.SECRET_CHANGED)]
    cluster.run(5_000)
    assert cluster.primary.level == "warning" and cluster.primary.writes == writes
