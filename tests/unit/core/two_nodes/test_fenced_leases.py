"""The rules K5 to K9, one situation at a time. tests/simulator/fenced_leases.py combines them at random."""

import msgpack
import pytest
from simulator.invariants import Invariants
from simulator.scripted import bootstrapped, paired

from food.core.raft.messages import Ack
from food.core.state.commands import LOG_VERSION
from food.core.state.leases import NO_OWNER, Lease, Owner, pack_record, unpack_record

BOOTS = {"n1": b"1" * 16, "n2": b"2" * 16}
OWN, OTHER, REMOTE = BOOTS["n2"], BOOTS["n1"], b""
TTL_MS, KEY = 60_000, b"s/leader"


@pytest.fixture(autouse=True)
def leases_may_end_early(monkeypatch):
    monkeypatch.setattr(Invariants, "_check_lease_expiry", lambda *_: None)


def set_parameter(sim, prefixes=(b"a/", b"s/")):
    for node in sim.nodes:
        node.log_version = LOG_VERSION
        if node.up:
            boot = BOOTS.get(node.name, b"") if prefixes else b""
            node.change_environment(fenced_prefixes=prefixes, boot=boot, log_version=LOG_VERSION)


def submit(sim, boot, op, *args, at="n1"):
    request = sim._new_request()
    if op in ("renew", "renewals"):
        sim.replica(at).read(request, op, [*args], sim.now, boot=boot)
    else:
        sim.replica(at).propose(request, msgpack.packb([0, 0, 0, op, *args]), boot=boot)
    return request


def call(sim, boot, op, *args):
    """Send a request to the primary n1, repeat it once after "busy", and return its result."""
    for _ in range(2):
        request = submit(sim, boot, op, *args)
        sim.run(100, *(node.name for node in sim.nodes if node.up))
        if sim.status(request) != "busy":
            break
    return sim.result(request)


def put(key, lease=7):
    return [["put", key, b"", lease]]


def hold_lease(sim, boot=OWN, lease=7, key=KEY):
    assert call(sim, boot, "grant", lease, TTL_MS) == (0, TTL_MS)
    assert call(sim, boot, "txn", [], put(key, lease), []).status == 0
    assert call(sim, boot, "renew", lease) == (0, TTL_MS)


def pair_with_lease():
    """Return a pair whose primary is n1, in which a client on n2 holds lease 7."""
    sim = paired()
    set_parameter(sim)
    sim.run(1_000)
    hold_lease(sim)
    return sim


def state(sim, name="n1"):
    return sim.replica(name).local.state


def test_a_lease_ends_when_its_holders_node_is_fenced():
    sim = pair_with_lease()
    hold_lease(sim, OTHER, 8, b"s/other")
    hold_lease(sim, REMOTE, 9, b"s/remote")
    sim.power_off("n2", "n1")
    assert sorted(state(sim).leases) == [8, 9] and KEY not in state(sim).rows
    assert sim.replica("n1").fenced_lease_count == 1
    assert call(sim, REMOTE, "renew", 7) == (0, 0)


def test_a_lease_with_too_many_keys_to_examine_at_each_check_keeps_its_time(monkeypatch):
    monkeypatch.setattr("food.core.two_nodes.fenced_leases.CHANGED_KEYS_MAX", 1)
    sim = pair_with_lease()
    assert call(sim, OWN, "txn", [], put(b"s/more"), []).status == 0
    sim.power_off("n2", "n1")
    assert 7 in state(sim).leases


def test_an_early_end_is_logged_with_a_count_in_place_of_the_keys(monkeypatch):
    sim, lines = pair_with_lease(), []
    monkeypatch.setattr(sim.replica("n1").local.outbox, "log", lambda _, text: lines.append(text))
    sim.power_off("n2", "n1")
    (line,) = (line for line in lines if line.startswith("lease ended early"))
    assert "with 1 key:" in line and KEY.decode() not in line


def test_a_new_primary_knows_the_owner():
    sim = pair_with_lease()
    hold_lease(sim, OTHER, 8, b"s/other")
    sim.power_off("n1", "n2")
    sim.promote("n2", "n2")
    sim.run(200, "n2")
    assert sorted(state(sim, "n2").leases) == [7]


USES = {
    "renewal": ("renew", 7),
    "batch of renewals": ("renewals", 8, 7),
    "put": ("txn", [], put(b"s/more"), []),
    "put that keeps the lease": ("txn", [], put(KEY, None), []),
    "put in the branch that does not run": ("txn", [["version", "=", 0, KEY]], put(KEY), [["get", KEY]]),
    "nested put": ("txn", [], [["txn", [], put(b"s/more"), []]], []),
}


@pytest.mark.parametrize("boot", [OWN, OTHER, REMOTE], ids=["own", "other", "remote"])
@pytest.mark.parametrize("use", USES)
def test_a_use_by_anybody_else_removes_the_owner_for_good(monkeypatch, use, boot):
    monkeypatch.setattr("simulator.invariants.must", lambda *_: None)  # the model knows only simple transactions
    sim = pair_with_lease()
    monkeypatch.setattr(sim.invariants.model, "_transact", lambda *_: (0, None))
    assert call(sim, boot, *USES[use]).status == 0
    assert call(sim, OWN, "renew", 7) == (0, TTL_MS)
    sim.power_off("n2", "n1")
    assert (7 in state(sim).leases) == (boot != OWN)


def test_a_foreign_write_without_the_lease_leaves_its_owner():
    sim = pair_with_lease()
    assert call(sim, REMOTE, "txn", [], put(b"s/plain", 0), []).status == 0
    assert state(sim).leases[7].owner == Owner(OWN, has_renewed=True)


def test_only_the_first_renewal_enters_the_log():
    sim = pair_with_lease()
    last = sim.replica("n1").local.log.last
    assert call(sim, OWN, "renew", 7) == (0, TTL_MS)
    assert sim.replica("n1").local.log.last == last
    for _ in range(3):
        submit(sim, REMOTE, "renew", 7)
    sim.run(100)
    assert call(sim, REMOTE, "renew", 7) == (0, TTL_MS)
    assert sim.replica("n1").local.log.last.index == last.index + 1


def test_a_demoted_primary_does_not_confirm_a_renewal_that_it_cannot_record():
    sim = pair_with_lease()
    sim.replica("n1").leadership.demote(sim.now, 1_000)
    request = submit(sim, REMOTE, "renew", 7)
    sim.run_iteration("n1")
    sim.flow()  # before the next tick, at which it steps down
    assert sim.status(request) == "busy"


def test_a_batch_does_not_confirm_a_renewal_that_is_not_recorded():
    sim = pair_with_lease()
    assert call(sim, REMOTE, "grant", 8, TTL_MS) == (0, TTL_MS)
    sim.replica("n1").leadership.demote(sim.now, 1_000)
    request = submit(sim, REMOTE, "renewals", 7, 8)
    sim.run_iteration("n1")
    sim.flow()
    assert sim.result(request) == (0, [None, TTL_MS])


def test_a_renewal_that_follows_a_revoke_in_the_log_changes_nothing():
    sim = pair_with_lease()
    submit(sim, OWN, "revoke", 7)
    assert call(sim, REMOTE, "renew", 7) == (0, 0)


def test_a_replacement_records_and_confirms_a_foreign_renewal():
    sim = pair_with_lease()
    attempt = call(sim, REMOTE, "replace_begin", 0, False, "file", 0, 0, 1).value
    assert call(sim, REMOTE, "renew", 7) == (0, TTL_MS)
    assert call(sim, REMOTE, "replace_give_up", attempt).status == 0
    sim.power_off("n2", "n1")
    assert 7 in state(sim).leases


def test_without_the_parameter_every_request_is_foreign():
    sim = pair_with_lease()
    set_parameter(sim, ())
    assert call(sim, OWN, "renew", 7) == (0, TTL_MS)
    assert state(sim).leases[7].owner == NO_OWNER


@pytest.mark.parametrize("what", ["never renewed", "no keys", "a key outside", "stopped", "older lease"])
def test_a_lease_stays_in_doubt(what):
    sim = paired()
    if what == "older lease":
        set_parameter(sim, ())
        sim.run(1_000)
        call(sim, OWN, "grant", 7, TTL_MS)
    set_parameter(sim)
    sim.run(1_000)
    call(sim, OWN, "grant", 7, TTL_MS)
    for key in {"no keys": [], "a key outside": [KEY, b"t"]}.get(what, [KEY]):
        call(sim, OWN, "txn", [], put(key), [])
    if what != "never renewed":
        call(sim, OWN, "renew", 7)
    sim.power_off("n2", "n1", "stopped" if what == "stopped" else "fenced")
    assert sim.replica("n1").local.voters == ("n1.1",) and 7 in state(sim).leases


def test_a_lease_stays_while_an_unapplied_entry_names_it():
    sim = pair_with_lease()
    sim.node("n2").crash()
    sim.run(1_000, "n1")
    request = submit(sim, REMOTE, "txn", [], put(b"s/more"), [])
    sim.show_terminated("n1", "n2")
    sim.run(300, "n1")
    assert sim.status(request) == 0 and 7 in state(sim).leases


def test_a_lease_stays_while_unapplied_entries_revoke_its_id_and_grant_it_again():
    sim = pair_with_lease()
    sim.node("n2").crash()
    sim.run(1_000, "n1")
    submit(sim, REMOTE, "revoke", 7)
    request = submit(sim, REMOTE, "grant", 7, TTL_MS)
    sim.show_terminated("n1", "n2")
    sim.run(300, "n1")
    assert sim.status(request) == 0 and 7 in state(sim).leases


def test_a_lease_stays_while_an_unapplied_entry_keeps_it_on_a_key_that_was_just_attached():
    sim = pair_with_lease()
    submit(sim, OWN, "txn", [], put(b"s/more"), [])
    sim.run_iteration("n1")
    sim.flow_until("n2", "n1", Ack)
    acknowledgment = sim.intercept("n2", "n1", Ack)
    sim.node("n2").crash()
    request = submit(sim, REMOTE, "txn", [], put(b"s/more", None), [])
    sim.deliver_late(acknowledgment)
    sim.run(1_000, "n1")
    assert b"s/more" in state(sim).rows and sim.status(request) is None
    sim.show_terminated("n1", "n2")
    sim.run(300, "n1")
    assert sim.status(request) == 0 and 7 in state(sim).leases


def test_after_a_false_fencing_the_nodes_new_leases_stay():
    sim = pair_with_lease()
    sim.power_off("n2", "n1")
    hold_lease(sim, OWN, 8)  # the machine still runs, and its client reaches the primary
    sim.run(300, "n1")
    assert sorted(state(sim).leases) == [8]


@pytest.mark.parametrize("prefixes", [(), (b"s/",)])
def test_a_lease_has_an_owner_only_with_the_parameter(prefixes):
    sim = bootstrapped(2, LOG_VERSION)
    set_parameter(sim, prefixes)
    sim.run(1_000)
    hold_lease(sim)
    assert state(sim).leases[7].owner == (Owner(OWN, True) if prefixes else NO_OWNER)


FORMS = [None, Lease(1_000), Lease(2_000, owner=Owner(OWN)), Lease(3_000, owner=Owner(OWN, True))]


def test_every_lease_record_is_read_back_and_has_its_own_hash():
    for positive in FORMS:
        for negative in FORMS:
            leases = {number: lease for number, lease in ((5, positive), (-5, negative)) if lease}
            packed = pack_record(leases, -5)
            assert (unpack_record(-5, packed) if packed else {}) == leases
    owners = NO_OWNER, Owner(OWN), Owner(OWN, True), Owner(OTHER, True)
    assert len({Lease(1_000, owner=owner).hash(5) for owner in owners}) == len(owners)


@pytest.mark.parametrize("stored", [[1_000, b"", True], [1_000, "boot", True], [1_000, OWN, 1], [-1, OWN, True]])
def test_a_damaged_owner_is_refused(stored):
    with pytest.raises(ValueError, match="damaged"):
        unpack_record(-5, msgpack.packb(stored))
