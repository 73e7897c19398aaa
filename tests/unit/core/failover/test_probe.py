"""Scripted tests of the probe and its verdicts (protocol.md, O17)."""

from unittest.mock import patch

import pytest
from simulator.scripted import bootstrapped
from simulator.witness import witnessed_pair
from support.marks import plain_cases

from food.core.environment import Promotability
from food.core.failover.probe import CLOSED_WITHIN_MS, CLOSING_INTERVAL_MS, CLOSING_MS, QUIET_MS
from food.core.failover.takeover import Takeover
from food.core.raft.messages import TakeoverFlag
from food.core.raft.peers import POLL_INTERVAL_MS
from food.core.roles.transitions import RoleState
from food.core.two_nodes.witness import CALL_INTERVAL_MS, CALL_LATE_MS

pytestmark = pytest.mark.quick

TAKEOVER_MS = 1_000
STEP_MS = 25
READMISSION_MS = 7_000
KILL_MS, POWER_LOSS_MS = 100, 600  # by then, writes go on


class Hosts:
    """A scripted cluster whose kernels answer probes, and whose witness says when it last heard the other node."""

    def __init__(self, size=2, takeover_ms=TAKEOVER_MS):
        self.sim = sim = witnessed_pair() if size == 2 else bootstrapped(size)
        self.unreachable = set()  # to the other nodes
        self.stalled = set()
        self.refusing = set()
        self.verdicts = set()  # (observer, subject)
        self.probe_count = 0
        self.witness_delay_ms = 0  # in each direction
        self.without_witness = set()
        self._called_ms = dict.fromkeys(sim.names, 0)
        self._in_flight = []  # (time, function, arguments)
        self.writes = []  # when the witness got each one
        for node in sim.nodes:
            node.change_environment(takeover_ms=takeover_ms, promotability=Promotability.ALLOWED)
        sim.run(1_500)

    def run(self, ms):
        sim = self.sim
        for _ in range(ms // STEP_MS):
            sim.now += STEP_MS
            running = [node for node in sim.nodes if node.up and node.name not in self.stalled]
            for node in running:
                sim._report_no_pending_fencing(node.name)
                self._probe(node)
                node._tick_due_ms = sim.now
                node.run_iteration()
                if peer := node.running.silence.down_peer:
                    self.verdicts.add((node.name, peer.node))
                if (call := node.running.witness.start_due_call(node.now)) and node.name not in self.without_witness:
                    self._in_flight.append((sim.now + self.witness_delay_ms, self._execute, (node, call)))
            while due := next((one for one in self._in_flight if one[0] <= sim.now), None):
                self._in_flight.remove(due)
                due[1](*due[2])
            self._deliver({node.name for node in running} - self.unreachable)

    def _deliver(self, names):
        sim = self.sim
        while sent := next((one for one in sim.wire if {one.source, one.target} <= names), None):
            sim.deliver(sent)
        sim.drop()

    def _probe(self, node):
        probe = node.running.probe
        if name := probe.start_due_probe(node.now):
            self.probe_count += 1
            if name in self.refusing:
                probe.on_refused(name)
            elif not {name, node.name} & self.unreachable:
                probe.on_accepted(name)

    def _execute(self, node, call):
        sim = self.sim
        self._called_ms[node.name] = sim.now
        self.writes += [sim.now] * bool(call.record)
        other_ms = max(at_ms for name, at_ms in self._called_ms.items() if name != node.name)
        reply = sim.witnesses.execute(call)._replace(alone_ms=(sim.now - other_ms) * call.asks_alone_ms)
        self._in_flight.append((sim.now + self.witness_delay_ms, node.running.witness.on_reply, (reply,)))

    def close_connections(self):
        for node in self.sim.nodes:
            if node.up:
                node.running.probe.on_connection_closed(node.now)

    def kill(self, name):
        self.sim.node(name).crash()
        self.refusing.add(name)
        self.close_connections()

    def power_off(self, name):
        self.sim.node(name).crash()
        self.unreachable.add(name)

    def takes_write(self, name):
        self.sim.propose(name, value := f"at {self.sim.now}".encode())
        self._deliver(set(self.sim.names) - self.unreachable - self.stalled)
        return self.sim.write_status(value) == 0

    def freeze(self, name, ms):
        self.unreachable.add(name)
        self.stalled.add(name)
        self.run(ms)
        self.unreachable.clear()
        self.stalled.clear()

    def cut(self, ms):
        self.unreachable.add("n2")
        self.run(ms)
        self.unreachable.clear()


@pytest.mark.parametrize(("size", "victim", "survivor"), [(2, "n1", "n2"), (2, "n2", "n1"), (3, "n1", "n2")])
@pytest.mark.parametrize(("fault", "within_ms"), [(Hosts.kill, KILL_MS), (Hosts.power_off, POWER_LOSS_MS)])
def test_a_verdict_ends_the_wait(size, victim, survivor, fault, within_ms):
    hosts = Hosts(size)
    assert not hosts.probe_count
    fault(hosts, victim)
    hosts.run(within_ms)
    assert hosts.takes_write(survivor) and (survivor, victim) in hosts.verdicts
    hosts.run(2 * TAKEOVER_MS)
    assert hosts.takes_write(survivor) and hosts.sim.replica(survivor).silence.down_peer is None
    now_ms = hosts.sim.node(survivor).now
    assert hosts.sim.replica(survivor).probe.due_ms(now_ms) > now_ms + TAKEOVER_MS  # the daemon need not wake up


@plain_cases(1)
@pytest.mark.parametrize("victim", ["n1", "n2"])
def test_a_stalled_daemon_gets_all_of_its_time(victim):
    hosts = Hosts()
    hosts.stalled.add(victim)
    hosts.close_connections()  # as in a change of keys
    hosts.run(800)
    hosts.stalled.clear()
    hosts.run(100)
    assert hosts.probe_count and not hosts.verdicts and hosts.takes_write("n1")


@plain_cases(1)
@pytest.mark.parametrize("witness_delay_ms", [100, 0])
@pytest.mark.parametrize("refusing", [{"n1", "n2"}, set()], ids=["reject", "drop"])
def test_a_cut_link_brings_no_verdict_and_moves_no_role(witness_delay_ms, refusing):
    hosts = Hosts()
    hosts.witness_delay_ms, hosts.refusing = witness_delay_ms, refusing
    hosts.cut(CLOSED_WITHIN_MS + QUIET_MS)
    hosts.close_connections()  # by a timeout
    hosts.cut(3 * TAKEOVER_MS)
    assert not hosts.verdicts and hosts.takes_write("n1")


def test_a_killed_daemon_that_is_slow_to_close_its_sockets_gets_a_verdict():
    hosts = Hosts()
    hosts.stalled.add("n1")
    hosts.run(CLOSED_WITHIN_MS + QUIET_MS)
    hosts.kill("n1")
    hosts.run(KILL_MS)
    assert hosts.verdicts == {("n2", "n1")} and hosts.takes_write("n2")


def test_a_distant_witness_only_delays_the_verdict():
    hosts = Hosts()
    hosts.witness_delay_ms = 50
    hosts.power_off("n1")
    hosts.run(POWER_LOSS_MS - 100)
    assert not hosts.verdicts
    hosts.run(500)
    assert hosts.verdicts


def test_a_peer_that_does_not_announce_probes_gets_none():
    flags = Takeover.flags
    with patch.object(Takeover, "flags", lambda *arguments: flags(*arguments) & ~TakeoverFlag.PROBES):
        hosts = Hosts()
        hosts.kill("n1")
        hosts.run(TAKEOVER_MS)
    assert not hosts.probe_count and not hosts.verdicts


def test_a_peer_that_had_lost_the_witness_is_not_missed_there():
    hosts = Hosts()
    hosts.without_witness.add("n1")
    hosts.run(7_000)
    hosts.cut(800)
    assert ("n2", "n1") not in hosts.verdicts


def test_a_peer_whose_call_was_lost_is_not_missed_at_the_witness():
    hosts = Hosts()
    n1 = hosts.sim.replica("n1")
    hosts.without_witness.add("n1")
    while n1.witness._call is None:
        hosts.run(STEP_MS)
    hosts.without_witness.clear()
    hosts.run(CALL_LATE_MS + POLL_INTERVAL_MS + STEP_MS)
    hosts.cut(800)
    assert ("n2", "n1") not in hosts.verdicts and n1.leadership.state is RoleState.PRIMARY
    hosts.run(100)
    assert hosts.takes_write("n1")


def test_a_witness_that_does_not_say_whom_it_hears_is_no_evidence():
    hosts = Hosts()
    hosts.power_off("n1")
    for _ in range(TAKEOVER_MS // STEP_MS):
        hosts._called_ms["n1"] = hosts.sim.now + STEP_MS
        hosts.run(STEP_MS)
    assert not hosts.verdicts


@pytest.mark.parametrize("victim", ["n1", "n2"])
def test_a_host_that_vanishes_briefly_returns_without_a_probation(victim):
    hosts = Hosts()
    hosts.freeze(victim, POWER_LOSS_MS)
    n1 = hosts.sim.replica("n1")
    assert hosts.verdicts
    for _ in range(20):
        hosts.run(100)
        assert not n1.probation.node(hosts.sim.now) and not n1.leadership.deposed
    assert n1.leadership.state is RoleState.PRIMARY and len(n1.local.voters) == 2


def test_a_false_verdict_just_before_a_move_leaves_a_node_that_serves():
    hosts = Hosts()
    hosts.refusing.add("n2")
    hosts.sim.replica("n1").probe.on_connection_closed(hosts.sim.node("n1").now)
    hosts.cut(KILL_MS)
    hosts.refusing.clear()
    assert len(hosts.sim.replica("n1").local.voters) == 1
    hosts.sim.demote("n1")
    hosts.sim.run(500)
    hosts.sim.promote("n2")  # it may fail, because n2 is no member
    hosts.sim.run(READMISSION_MS)  # O13
    hosts.sim.demote("n2")
    hosts.sim.promote("n2")
    hosts.run(100)
    assert hosts.takes_write("n2")


def test_a_host_that_stays_away_for_takeover_ms_gets_a_probation_until_it_restarts():
    hosts = Hosts()
    probation = hosts.sim.replica("n1").probation
    hosts.freeze("n2", TAKEOVER_MS + 100)
    assert probation.node(hosts.sim.now) == "n2"
    hosts.sim.restart("n2")
    hosts.run(2 * POLL_INTERVAL_MS)
    assert not probation.node(hosts.sim.now)


def test_the_limit_grows_with_takeover_ms_and_the_primary_keeps_writing_the_record():
    hosts = Hosts(takeover_ms=20 * TAKEOVER_MS)
    hosts.writes.clear()
    hosts.freeze("n2", CALL_INTERVAL_MS + 500)
    assert not hosts.verdicts and hosts.writes
    hosts.freeze("n2", 3_000)
    assert hosts.verdicts


@pytest.mark.parametrize(("changed_ms", "has_verdict"), [(-1_000, False), (1, True)])
def test_a_change_of_the_cib_before_the_silence_needs_a_new_answer(changed_ms, has_verdict):
    hosts = Hosts()
    n2 = hosts.sim.node("n2")
    n2.change_environment(promotability_outdated_ms=n2.now + changed_ms)
    hosts.kill("n1")
    hosts.run(300)
    assert bool(hosts.verdicts) == has_verdict
    n2.change_environment(promotability_outdated_ms=None)
    hosts.run(KILL_MS)
    assert hosts.takes_write("n2")


def test_the_exit_of_a_demoted_primary_brings_no_verdict():
    hosts = Hosts(3)
    hosts.sim.demote("n1")
    hosts.run(300)
    hosts.kill("n1")
    hosts.run(500)
    assert not hosts.verdicts


def test_a_closed_connection_speeds_the_probes_up_for_a_moment():
    hosts = Hosts()
    hosts.sim.replica("n2").probe.on_connection_closed(hosts.sim.node("n2").now)
    hosts.run(TAKEOVER_MS)
    assert 1 < hosts.probe_count <= CLOSING_MS // CLOSING_INTERVAL_MS and not hosts.verdicts


def test_only_the_probed_node_can_cause_or_end_a_verdict():
    hosts = Hosts(3)
    hosts.power_off("n1")
    hosts.close_connections()
    hosts.run(STEP_MS)
    n2 = hosts.sim.replica("n2")
    n2.probe.on_refused("n3")
    hosts.run(STEP_MS)
    assert not hosts.verdicts
    n2.probe.on_refused("n1")
    hosts.run(STEP_MS)
    n2.probe.on_accepted("n3")
    assert n2.silence.down_peer.node == "n1"
    n2.probe.on_accepted("n1")
    assert n2.silence.down_peer is None


def test_the_evidence_ends_with_the_role_in_which_it_was_gathered():
    hosts = Hosts()
    n2 = hosts.sim.node("n2")
    n2.change_environment(promotability_outdated_ms=0)
    hosts.kill("n1")
    hosts.run(TAKEOVER_MS * 7 // 4)
    assert hosts.takes_write("n2") and not hosts.verdicts and n2.running.probe.peer is None
