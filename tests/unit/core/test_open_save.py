"""What a node does, and what must wait, while its save is in flight (protocol.md, L5)."""

from unittest.mock import Mock, patch

import pytest
from support.commands import command
from unit.core.clusters import bootstrapped

from food.core import iteration
from food.core.gathering import GATHER_SYNCS_MAX, SKIPPED_ROUNDS_MAX, Gathering
from food.core.open_save import WAITING_BYTES_MAX, WAITING_MAX, message_bytes
from food.core.raft.membership import MembershipChange
from food.core.raft.messages import Ack, Append, Chunk, Entry, Epoch, FetchReply, Heartbeat, Kind, Poll, Seal
from food.core.raft.ready import Save
from food.core.raft_node import RaftNode
from food.core.roles.primary import HEARTBEAT_MS

BOOT, OTHER_BOOT = b"1" * 16, b"2" * 16


class Driver:
    """Drives one node of a scripted cluster through open saves. The simulator's invariants check what it sends."""

    def __init__(self, sim, name):
        self.sim, self.node, self.replica = sim, sim.node(name), sim.replica(name)
        self.local = self.replica.local
        self.node.begin_save = self._begin_save
        self.in_flight = None

    def _begin_save(self, save):
        self.sim.invariants.on_save(self.node, save)
        self.in_flight = save

    def finish(self):
        if self.replica.open_save:
            return iteration.finish_read_iteration(self.replica, self.node, self.sim.now)
        return iteration.finish_iteration(self.replica, self.node, self.sim.now, may_open=True)

    def write(self, value):
        self.replica.propose(value, command("put", b"k", value))
        self.finish()

    def read(self, request):
        self.replica.read(request, "get", [b"k"], self.sim.now)
        self.finish()

    def receive(self, source, *kinds):
        for kind in kinds:
            found = self.sim.intercept(source, self.node.name, kind)
            self.replica.step(found.sender, found.message, self.sim.now)
        self.finish()

    def end_save(self):
        self.node.disk.save(self.in_flight)
        self.in_flight = None
        return iteration.end_open_save(self.replica, self.node, self.sim.now)

    def next_iteration(self):
        self.replica.replay_waiting(self.sim.now)
        self.finish()

    def take_acks(self):
        acks = [sent.message for sent in self.sim.wire if sent.source == self.node.name and type(sent.message) is Ack]
        self.sim.drop(self.node.name, kind=Ack)
        return [(ack.matched, ack.round) for ack in acks]


def drivers(size=3):
    """Return a cluster whose last entry, at index 3, puts the value "old", and a driver for each of its nodes."""
    sim = bootstrapped(size)
    sim.propose("n1", b"old")
    sim.run(200)
    return sim, *(Driver(sim, name) for name in sim.names)


def test_a_read_is_served_while_both_nodes_of_a_pair_save():
    sim, primary, backup = drivers(2)
    primary.write(b"new")
    backup.receive("n1", Append)
    primary.read("read")
    backup.receive("n1", Heartbeat)
    primary.receive("n2", Ack)
    assert primary.in_flight and backup.in_flight
    assert sim.result("read").value[0] == b"old"
    primary.end_save()
    assert sim.write_status(b"new") is None
    backup.end_save()
    primary.receive("n2", Ack)
    assert sim.write_status(b"new") == 0


def test_the_primary_commits_nothing_that_only_the_backups_hold():
    sim, primary, *_ = drivers()
    primary.write(b"new")
    for name in ("n2", "n3"):
        sim.deliver_next("n1", name, Append)
        primary.receive(name, Ack)
    assert (primary.local.commit, sim.write_status(b"new")) == (3, None)
    primary.end_save()
    assert (primary.local.commit, sim.write_status(b"new")) == (4, 0)


def test_an_earlier_write_is_committed_and_watched_during_the_next_save():
    sim, primary, _ = drivers(2)
    watch = [primary.local.log.members.cluster, b"", None, primary.local.state.revision]
    primary.write(b"first")
    primary.replica.watch("watch", watch, sim.now)
    primary.write(b"second")
    primary.end_save()
    primary.next_iteration()
    sim.deliver_next("n1", "n2", Append)
    primary.receive("n2", Ack)
    assert primary.in_flight
    assert (sim.write_status(b"first"), sim.write_status(b"second"), sim.status("watch")) == (0, None, 0)


def test_a_backup_confirms_each_new_round_once_with_its_saved_index():
    sim, primary, backup = drivers(2)
    primary.write(b"new")
    primary.read("first")
    backup.receive("n1", Append, Heartbeat)
    assert backup.take_acks() == [(3, 1)]
    primary.read("second")
    sim.wire *= 2
    backup.receive("n1", Heartbeat, Heartbeat)
    assert backup.take_acks() == [(3, 2)]
    backup.end_save()
    assert backup.take_acks() == [(4, 1)]
    backup.next_iteration()
    assert backup.take_acks() == [(4, 2)]


def test_an_early_ack_names_no_entry_that_may_differ_from_the_primarys():
    _, _, backup = drivers(2)
    backup.replica.backup.confirm_round(saved_index=9, read_round=1)
    assert [ack.matched for _, ack in backup.local.outbox.take().send] == [3]


@pytest.mark.parametrize("reason", ["no new round", "older epoch", "other sender", "no vote", "no heartbeat"])
def test_a_backup_confirms_only_new_rounds_of_its_primary(reason):
    sim, primary, backup, other = drivers()
    primary.write(b"new")
    backup.receive("n1", Append)
    sender, epoch = primary.local.member, primary.local.promise
    heartbeat = Heartbeat(epoch, primary.local.log.last, 3, 7)
    sender, message = {
        "no new round": (sender, heartbeat._replace(round=0)),
        "older epoch": (sender, heartbeat._replace(epoch=epoch._replace(number=0))),
        "other sender": (other.local.member, heartbeat),
        "no vote": (sender, heartbeat),
        "no heartbeat": (sender, Poll("incarnation", 7)),
    }[reason]
    with patch.object(RaftNode, "votes", reason != "no vote"):
        backup.replica.step(sender, message, sim.now)
    backup.finish()
    assert backup.take_acks() == [] and len(backup.replica.waiting.items) == 1


def test_messages_that_could_change_the_role_wait():
    sim, primary, backup, _ = drivers()
    primary.write(b"new")
    rival, former = Epoch(9, backup.local.store), primary.local.promise
    primary.replica.step(backup.local.member, Seal(rival), sim.now)
    primary.replica.step(backup.local.member, Heartbeat(rival, backup.local.log.last, 3, 1), sim.now)
    primary.replica.step(primary.local.member._replace(node="n9"), Ack(former, 4, 0), sim.now)  # from a copy
    primary.finish()
    primary.end_save()
    assert primary.local.promise == former and len(primary.replica.waiting.items) == 3
    primary.replica.replay_waiting(sim.now)
    assert primary.local.promise == rival and not primary.replica.primary


def test_waiting_writes_enter_the_log_in_order_and_share_the_next_save():
    sim, primary, _ = drivers(2)
    for value in (b"a", b"b", b"c"):
        primary.write(value)
    primary.end_save()
    assert sim.values("n1")[-2:] == [b"old", b"a"]
    primary.local.feed_watchdog = Mock()
    primary.next_iteration()
    assert sim.values("n1")[-3:] == [b"a", b"b", b"c"] and len(primary.in_flight.entries) == 2
    assert primary.local.feed_watchdog.call_count == 2
    assert (primary.replica.waiting.items, primary.replica.waiting.size_bytes) == ([], 0)


@pytest.mark.parametrize("name", ["change_members", "end_probation", "bootstrap_cluster", "survive"])
def test_an_operators_command_waits(name):
    sim, primary, backup, _ = drivers()
    primary.write(b"new")
    arguments = {
        "change_members": (MembershipChange(9, "remove", backup.local.member, False),),
        "bootstrap_cluster": (["n1"], False),
    }.get(name, ())
    getattr(primary.replica, name)("command", *arguments, sim.now)
    primary.end_save()
    assert sim.result("command") is None
    primary.next_iteration()
    assert sim.result("command") is not None


@pytest.mark.parametrize(("boot", "waits"), [(BOOT, False), (OTHER_BOOT, True)])
@pytest.mark.parametrize("renewal", [("renew", [7]), ("renewals", [8, 7])])
def test_a_renewal_waits_only_if_it_changes_the_leases_owner(renewal, boot, waits):
    sim, primary, _ = drivers(2)
    primary.node.change_environment(fenced_prefixes=(b"s/",))
    primary.replica.propose("grant", command("grant", 7, 60_000), boot=BOOT)
    sim.run(100)
    primary.replica.read("first renewal", "renew", [7], sim.now, boot=BOOT)
    sim.run(100)
    primary.write(b"new")
    last = primary.local.log.last
    primary.replica.read("renewal", *renewal, sim.now, boot=boot)
    primary.end_save()
    assert (len(primary.replica.waiting.items), primary.local.log.last) == (waits, last)
    primary.next_iteration()
    assert primary.local.log.last.index == last.index + waits


def test_a_backup_refuses_a_read_and_serves_a_stale_one_during_its_save():
    sim, primary, backup = drivers(2)
    primary.write(b"new")
    backup.receive("n1", Append)
    backup.replica.read_stale("stale", "get", [b"k"])
    backup.read("read")
    assert (sim.status("read"), sim.result("stale").value[0]) == ("not_primary", b"old")


def test_each_read_iteration_has_a_new_budget():
    _, primary, _ = drivers(2)
    primary.write(b"new")
    primary.local.iteration.read_bytes = primary.local.state.work = 10**9
    assert primary.local.readers_must_wait
    primary.finish()
    assert not primary.local.readers_must_wait


def test_a_save_closes_after_the_time_of_a_heartbeat():
    sim, primary, _ = drivers(2)
    primary.write(b"new")
    assert primary.replica.accepts_input(sim.now + HEARTBEAT_MS - 1)
    assert not primary.replica.accepts_input(sim.now + HEARTBEAT_MS)
    primary.end_save()
    assert primary.replica.accepts_input(sim.now + HEARTBEAT_MS)


@pytest.mark.parametrize("sizes", [[0] * WAITING_MAX, [WAITING_BYTES_MAX - 1, 1]], ids=["count", "bytes"])
def test_a_save_closes_when_the_queue_is_full(sizes):
    sim, primary, _ = drivers(2)
    primary.write(b"new")
    for size in sizes:
        assert primary.replica.accepts_input(sim.now)
        primary.replica.propose("write", bytes(size))
    assert not primary.replica.accepts_input(sim.now)


def test_a_waiting_message_counts_with_its_entries():
    sim, primary, backup = drivers(2)
    primary.write(b"new")
    backup.receive("n1", Append)
    epoch, last = primary.local.promise, primary.local.log.last
    entries = (Entry(5, epoch, Kind.COMMAND, bytes(70)),)
    backup.replica.step(primary.local.member, Append(epoch, last, entries, 3), sim.now)
    assert backup.replica.waiting.size_bytes == 70
    assert message_bytes(Mock(FetchReply, entries=entries)) == 70
    assert (message_bytes(Mock(Chunk)), message_bytes(Seal(epoch))) == (WAITING_BYTES_MAX, 0)


NEW_COMMAND = {"entries": [Entry(4, Epoch(1, "a"), Kind.COMMAND, b"")], "commit": 3}


@pytest.mark.parametrize("more", [{"changes": Mock()}, {"staged": [Mock(size_bytes=1)]}, {"commit": 4}])
def test_only_a_save_of_new_commands_is_open(more):
    _, primary, backup = drivers(2)
    for replica in (primary.replica, backup.replica):
        assert replica.may_serve_during(Save(**NEW_COMMAND))
        assert not replica.may_serve_during(Save(**NEW_COMMAND | more))


@pytest.mark.parametrize("reason", ["membership", "unapplied", "hold", "election", "barrier", "no primary"])
def test_no_save_is_open_while_the_node_has_other_work(reason):
    sim, primary, backup, _ = drivers()
    replica = primary.replica
    if reason == "membership":
        sim.change("n1", "n1.1", "n2.1")
    elif reason == "unapplied":
        primary.local.commit_target = 4
    elif reason == "hold":
        replica.hold.begin(primary.local.promise, sim.now)
    elif reason == "barrier":
        replica.primary.barrier = 4
    elif reason == "no primary":
        replica.raft.resign()
    else:
        replica = backup.replica
        sim.begin_promotion("n2")
        assert replica.backup and replica.candidate
    assert not replica.may_serve_during(Save(**NEW_COMMAND))


def test_a_save_is_open_only_if_the_shell_and_the_core_allow_it_and_it_is_the_first():
    sim, primary, _ = drivers(2)
    primary.replica.propose("inline", command("put", b"k", b""))
    iteration.finish_iteration(primary.replica, primary.node, sim.now)
    assert not primary.in_flight
    saved = primary.replica.saved

    def saved_and_written(now_ms):
        saved(now_ms)
        primary.replica.saved = saved
        primary.replica.propose("second", command("put", b"k", b""))

    primary.replica.saved = saved_and_written
    primary.local.save_metadata(primary.local.metadata._replace(last_lost_start=1))
    primary.finish()
    assert not primary.in_flight and primary.node.disk.last.index == 5


@pytest.mark.parametrize("when", ["before", "during", "at the end", None])
def test_a_change_of_state_is_reported_when_its_log_line_leaves(when):
    _, primary, _ = drivers(2)

    def report(moment):
        if moment == when:
            primary.local.outbox.log_change("notice", "a change")

    report("before")
    primary.write(b"new")
    report("during")
    assert primary.finish() == (when == "during")
    report("at the end")
    assert primary.end_save() == (when in ("before", "at the end"))


@pytest.mark.parametrize("mistake", ["tick", "tick before replay", "second save", "append", "promise"])
def test_a_shell_or_a_change_that_breaks_the_invariants_fails_an_assertion(mistake):
    sim, primary, _ = drivers(2)
    primary.write(b"new")
    if mistake == "tick before replay":
        primary.write(b"waits")
        primary.end_save()
    elif mistake == "append":
        primary.replica.primary.propose("write", command("put", b"k", b""))
    elif mistake == "promise":
        primary.local.promise_epoch(Epoch(9, "other"))
    step = {"second save": primary.replica.ready}.get(mistake, primary.replica.ready_without_save)
    with pytest.raises(AssertionError):
        (primary.replica.tick if mistake.startswith("tick") else step)(sim.now)


def test_the_primary_announces_a_commit_on_request():
    sim, primary, backup = drivers(2)
    sim.propose("n1", b"new")
    sim.flow()
    assert backup.local.commit == 3
    primary.replica.primary.announce_commit(sim.now)
    primary.finish()
    sim.flow()
    assert backup.local.commit == 4


def test_an_export_learns_of_the_load_during_a_save():
    _, primary, _ = drivers(2)
    primary.write(b"new")
    export = primary.local.exports.running["name"] = Mock()
    primary.finish()
    export.throttle.on_iteration.assert_called_once_with(primary.local.state.work)


# --- Gathering ---

SYNC_MS = 5


def saving_with_two_writers():
    """Return a pair whose primary saves the write "first", while the write "second" waits."""
    sim, primary, backup = drivers(2)
    primary.replica.environment = primary.replica.environment._replace(sync_ms=SYNC_MS)
    primary.write(b"first")
    primary.write(b"second")
    return sim, primary, backup


def remaining_syncs(primary):
    return (primary.replica.open_save.closes_ms - primary.sim.now) / (SYNC_MS + 1)


def test_the_primary_gathers_until_the_answered_writer_has_returned():
    sim, primary, _ = saving_with_two_writers()
    replica = primary.replica
    primary.end_save()
    assert remaining_syncs(primary) == GATHER_SYNCS_MAX
    sim.deliver_next("n1", "n2", Append)
    primary.receive("n2", Ack)
    assert sim.write_status(b"first") == 0 and remaining_syncs(primary) == 1
    primary.write(b"third")
    assert not replica.accepts_input(sim.now) and sim.values("n1")[-1] == b"first"
    iteration.end_open_save(replica, primary.node, sim.now)
    primary.next_iteration()
    assert len(primary.in_flight.entries) == 2 and sim.values("n1")[-2:] == [b"second", b"third"]
    assert not replica._gathering._backoff_rounds


def test_the_last_sync_of_a_gathering_begins_with_the_first_waiting_write():
    sim, primary, _ = saving_with_two_writers()
    primary.end_save()
    primary.replica.waiting.take_all()
    sim.deliver_next("n1", "n2", Append)
    primary.receive("n2", Ack)
    assert remaining_syncs(primary) == GATHER_SYNCS_MAX
    primary.write(b"third")
    assert remaining_syncs(primary) == 1


def test_writes_that_arrive_before_the_replies_do_not_count_as_returning_writers():
    sim, primary, _ = saving_with_two_writers()
    primary.end_save()
    primary.write(b"third")
    assert not primary.replica.accepts_input(sim.now)
    iteration.end_open_save(primary.replica, primary.node, sim.now)
    assert primary.replica._gathering._backoff_rounds


def test_gathering_ends_when_the_save_before_it_would_have_closed():
    sim, primary, _ = saving_with_two_writers()
    sim.now += HEARTBEAT_MS - 1
    primary.end_save()
    assert primary.replica.accepts_input(sim.now) and not primary.replica.accepts_input(sim.now + 1)


@pytest.mark.parametrize("reason", ["lone writer", "closed", "full", "unapplied", "bulk writes", "backoff"])
def test_the_primary_does_not_gather(reason):
    sim, primary, _ = saving_with_two_writers()
    replica = primary.replica
    if reason == "lone writer":
        replica.waiting.take_all()
    elif reason == "closed":
        sim.now += HEARTBEAT_MS
    elif reason == "full":
        replica.waiting.add(Mock(), WAITING_BYTES_MAX)
    elif reason == "unapplied":
        primary.local.commit_target = 4
    elif reason == "backoff":
        replica._gathering._rounds_to_skip = 1
    with patch.object(type(replica), "has_due_writes", reason == "bulk writes"):
        primary.end_save()
    assert replica.open_save is None


@pytest.mark.parametrize("outcomes", [[False], [True, False]])
def test_gathering_becomes_rare_unless_it_mostly_succeeds_and_recovers_at_once(outcomes):
    gathering = Gathering()
    for outcome in outcomes * 20:
        gathering.on_end(outcome)
    turns = [gathering.take_turn() for _ in range(SKIPPED_ROUNDS_MAX + 1)]
    assert turns.index(True) == SKIPPED_ROUNDS_MAX
    gathering.on_end(have_all_returned=True)
    assert gathering.take_turn()


def test_occasional_failures_skip_no_gathering():
    gathering = Gathering()
    for outcome in ([False] * 2 + [True] * 8) * 20:
        assert gathering.take_turn()
        gathering.on_end(outcome)
