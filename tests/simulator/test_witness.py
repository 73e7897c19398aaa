"""With a witness, random runs lose no write although fencing lies. They also find seeded defects."""

from collections import Counter

import pytest
from support.long import SEED, size
from support.marks import only_long

from food.core.raft.local_metadata import MembershipId
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.witness import Witness
from food.shared.wire.witness import WitnessReply
from simulator import rules
from simulator.defects import replaced
from simulator.witness import ONE_GOES_ON, Witnesses, run

SITUATIONS = (
    "both reported as fenced", "frozen with its clocks", "power cut", "dropped a running peer",
    "continued alone without a pairing", "continued alone after a renunciation", "committed with an exemption",
    "witness slow", "witness unreachable", "witness emptied", "call failed after it took effect",
    "witness added", "witness replaced", "witness removed", "renumbered",
)  # fmt: skip
BOTH_WENT_ON = (ONE_GOES_ON, rules.ONE_NUMBER, rules.LEADER_COMPLETE)  # whichever of them breaks first


def test_no_write_is_lost_and_no_read_is_stale_whatever_fencing_reports():
    seen, seeds = Counter(), range(SEED + 1, SEED + 1 + size(1, 60, 500))
    for seed in seeds:
        outcome = run(seed)
        assert outcome.broken is None, (seed, outcome.broken)
        seen.update(outcome.faults)
    assert not seen["undetectable loss"]
    assert len(seeds) == 1 or all(seen[what] for what in SITUATIONS), seen


def no_claim_is_needed():
    return replaced(Witness, "permits", lambda *_: True)


def exemption_needs_no_claim():
    def exempt(original, *args):
        with no_claim_is_needed():
            return original(*args)

    return replaced(Pair, "exempt_peer_from_quorum", exempt)


def claim_overwrites_a_claim():
    def claimant(original, witness, members):
        return found if (found := original(witness, members)) == witness._local.store else ""

    return replaced(Witness, "_claimant", claimant)


def missing_record_counts_as_empty():
    def execute(original, witnesses, call):
        witnesses.records.setdefault(call.witness, (b"", 1))
        return original(witnesses, call)

    return replaced(Witnesses, "execute", execute)


def failed_comparison_counts_as_a_claim():
    def on_reply(original, witness, reply):
        call = witness._call
        original(witness, WitnessReply(reply.number, call.record, reply.revision) if call and call.record else reply)

    return replaced(Witness, "on_reply", on_reply)


def renunciation_is_not_saved():
    def renounce(_, witness, members):
        local = witness._local
        local.metadata = local.metadata._replace(renounced=MembershipId(members.number, members.cluster))

    return replaced(Witness, "renounce", renounce)


# Each defect has the seed that last exposed it. After a change to the core, the search continues from there.
DEFECTS = [
    (no_claim_is_needed, 1),
    (exemption_needs_no_claim, 8),
    (claim_overwrites_a_claim, 1),
    (missing_record_counts_as_empty, 17),
    (failed_comparison_counts_as_a_claim, 3),
    (renunciation_is_not_saved, 13),
]


@only_long
@pytest.mark.parametrize(("defect", "first_seed"), DEFECTS, ids=[row[0].__name__ for row in DEFECTS])
def test_random_runs_find_a_missing_rule(defect, first_seed):
    with defect():
        violations = (run(seed).broken or "" for seed in range(first_seed, first_seed + 200))
        assert any(rule.sentence in violation for violation in violations for rule in BOTH_WENT_ON)
