"""Leases end early only when all their holders are off, in random runs. Each rule has a defect that such runs find."""

from collections import Counter
from contextlib import contextmanager

import pytest
from support.long import SEED, size
from support.marks import only_long

from food.core.replica import Replica
from food.core.roles.primary import Primary
from food.core.state import imports, lease_owners
from food.core.state.commands import RENEWED
from food.core.state.leases import Lease, Owner
from food.core.state.machine import State
from food.core.two_nodes.fenced_leases import FencedBootTracker, FencedLeases
from food.core.two_nodes.pair import Pair
from simulator.defects import replaced
from simulator.fenced_leases import HOLDERS_ARE_OFF, PREFIX, UNDER_PREFIXES, WAS_RENEWED, run

SITUATIONS = (
    "power loss", "quick return", "restart or standby", "cut link", "parameter unset", "upgraded", "crash",
    "in Corosync before its fencing is reported", "renewed while replacing",
)  # fmt: skip


def test_no_lease_ends_early_while_a_holder_lives():
    seen, seeds = Counter(), range(SEED, SEED + size(1, 40, 80))
    for seed in seeds:
        outcome = run(seed)
        assert outcome.broken is None, (seed, outcome.broken)
        seen.update(outcome.faults)
    assert seen["lease ended early"] >= len(seeds)
    assert len(seeds) == 1 or all(seen[what] for what in SITUATIONS), seen


def ignore(*_):
    return None


@contextmanager
def together(one, other):
    with one, other:
        yield


def renewal_takes_the_lease_over():
    return replaced(lease_owners, "after_renewal", lambda _, owner, boot: Owner(boot, has_renewed=bool(boot)))


def grant_counts_as_a_renewal():
    def set_owner(original, state, lease_id, owner):
        original(state, lease_id, owner._replace(has_renewed=bool(owner.boot)))

    return replaced(State, "set_lease_owner", set_owner)


def foreign_renewal_is_ignored():
    return replaced(
        lease_owners, "after_renewal", lambda real, owner, boot: real(owner, boot) if boot == owner.boot else owner
    )


def foreign_put_is_ignored():
    return replaced(lease_owners, "on_executed", lambda real, state, op, *rest: op == "txn" or real(state, op, *rest))


def branch_that_only_reads_is_ignored():
    return replaced(lease_owners, "named_leases", lambda real, both: () if both[1] else real(both))


def renewal_is_confirmed_unrecorded():
    """The renewal still enters the log, but a replacement refuses it, or a failover truncates it."""

    def query(original, primary, *args):
        with replaced(FencedLeases, "unrecorded_owner", ignore):
            return original(primary, *args)

    refused = replaced(imports, "allows", lambda real, running, op: op != RENEWED and real(running, op))
    return together(replaced(Primary, "_query", query), refused)


def owner_is_not_stored():
    def set_owner(original, state, *args):
        with replaced(State, "_record_lease_change", ignore):
            original(state, *args)

    return replaced(State, "set_lease_owner", set_owner)


def stop_counts_as_fencing():
    def evict(original, pair, peer):
        for observer in pair._observers:
            observer.on_peer_fenced(peer)
        original(pair, peer)

    return replaced(Pair, "evict", evict)


def proof_covers_later_boots():
    def follow(original, replica, sender, reply, now_ms):
        fenced = replica.fenced_boots.fenced
        original(replica, sender, reply, now_ms)
        replica.fenced_boots.fenced = fenced and fenced._replace(boot=reply.boot or fenced.boot)

    return together(replaced(Replica, "_on_poll_reply", follow), replaced(FencedBootTracker, "on_boot_seen", ignore))


def any_keys_will_do():
    def may_end(original, self, fenced, lease_id, lease):
        return original(self, fenced, lease_id, Lease(lease.ttl_ms, lease.keys and {PREFIX}, lease.owner))

    return replaced(FencedLeases, "may_end", may_end)


def no_keys_are_needed():
    def may_end(original, self, fenced, lease_id, lease):
        return original(self, fenced, lease_id, Lease(lease.ttl_ms, lease.keys or {PREFIX}, lease.owner))

    return together(replaced(FencedLeases, "may_end", may_end), replaced(FencedLeases, "log_early_end", ignore))


def unapplied_entries_are_ignored():
    return replaced(FencedLeases, "on_transaction", ignore)


# Each defect has the seed that last exposed it. After a change to the core, the search continues from there.
DEFECTS = [
    (renewal_takes_the_lease_over, HOLDERS_ARE_OFF.sentence, 0),
    (grant_counts_as_a_renewal, WAS_RENEWED.sentence, 0),
    (foreign_renewal_is_ignored, HOLDERS_ARE_OFF.sentence, 1),
    (foreign_put_is_ignored, HOLDERS_ARE_OFF.sentence, 0),
    (branch_that_only_reads_is_ignored, HOLDERS_ARE_OFF.sentence, 0),
    (renewal_is_confirmed_unrecorded, HOLDERS_ARE_OFF.sentence, 1),
    (owner_is_not_stored, "state hash", 0),
    (stop_counts_as_fencing, HOLDERS_ARE_OFF.sentence, 2),
    (proof_covers_later_boots, HOLDERS_ARE_OFF.sentence, 3),
    (any_keys_will_do, UNDER_PREFIXES.sentence, 2),
    (no_keys_are_needed, UNDER_PREFIXES.sentence, 1),
    (unapplied_entries_are_ignored, HOLDERS_ARE_OFF.sentence, 4),
]


@only_long
@pytest.mark.parametrize(("defect", "violation", "first_seed"), DEFECTS, ids=[row[0].__name__ for row in DEFECTS])
def test_random_runs_find_a_missing_rule(defect, violation, first_seed):
    with defect():
        assert any(violation in (run(seed).broken or "") for seed in range(first_seed, first_seed + 100))
