"""Replacements keep their guarantees in random runs, and the clients of those runs notice a missing rule."""

from collections import Counter

import pytest
from support.long import SEED, size
from support.marks import only_long

from food.core.state import imports, replacement
from food.core.state.machine import State
from simulator import invariants, replacing
from simulator.model import Model
from simulator.replacing import NO_MIXTURE, ONE_HOLDER, WATCHER_LISTS_AGAIN, WRITES_ARE_SAVED, run

SEEDS = size(2, 40, 40)
USUAL = "replaced", "taken over", "write refused", "page refused", "told to list again", "renewed while replacing"
RARE = "went back", "unblocked", "a lease held a key of the file", "page compacted"


def test_replacements_violate_no_rule():
    seen, seeds = Counter(), {*range(SEEDS), *range(SEED, SEED + SEEDS)}  # the fixed seeds reach each rare event
    for seed in sorted(seeds):
        outcome = run(seed)
        assert outcome.broken is None, (seed, outcome.broken)
        seen.update(outcome.faults)
    assert all(seen[what] for what in (USUAL + RARE if SEEDS > 2 else USUAL)), seen


def reads_are_served(patch):
    patch.setattr(imports, "serves", lambda *_: True)


def old_revisions_stay_readable(patch):
    def jump_to(state, revision):
        state.revision = max(revision, state.revision + 2)
        return 0

    patch.setattr(imports, "jump_to", jump_to)


def only_readers_learn_of_the_jump(patch):
    def jump_to(state, revision):
        state.revision = state.compacted = max(revision, state.revision + 2)
        return 0

    patch.setattr(imports, "jump_to", jump_to)


def keys_of_leases_are_deleted(patch):
    clear = replacement._clear

    def detach_and_clear(state, record):
        for lease in state.leases.values():
            for key in sorted(lease.keys):
                State.delete(state, key)
        state.reset_change_history(state.revision)
        state._has_written = False
        return clear(state, record)

    patch.setattr(replacement, "_clear", detach_and_clear)


def renewals_are_refused(patch):
    patch.setattr(imports, "LEASE_READS", ())


def writes_continue_while_saving(patch):
    """The model gets this defect too, because the scripts look up each revision there."""
    allows, saved = imports.allows, replacement._confirm_saved_copy
    patch.setattr(imports, "allows", lambda running, op: not running.is_partial or allows(running, op))

    def trusting(state, record, *args):
        return saved(state, record, state.revision, *replacement.replaceable(state), *args[-2:])

    def execute(model, op, args, real=Model._execute):
        running = model.replacing
        if op == "replace_saved":
            args = [args[0], model.revision]
        if not running or running.former is not None or op.startswith("replace_"):
            return real(model, op, args)
        model.replacing = None
        result, model.replacing = real(model, op, args), running
        return result

    patch.setattr(replacement, "_confirm_saved_copy", trusting)
    patch.setattr(Model, "_execute", execute)


@pytest.mark.parametrize(
    ("defect", "rule"),
    [
        (reads_are_served, NO_MIXTURE),
        pytest.param(keys_of_leases_are_deleted, ONE_HOLDER, marks=only_long),
        pytest.param(old_revisions_stay_readable, NO_MIXTURE, marks=only_long),
        pytest.param(only_readers_learn_of_the_jump, WATCHER_LISTS_AGAIN, marks=only_long),
        pytest.param(renewals_are_refused, ONE_HOLDER, marks=only_long),
        pytest.param(writes_continue_while_saving, WRITES_ARE_SAVED, marks=only_long),
    ],
)
def test_clients_notice_a_missing_rule(monkeypatch, defect, rule):
    """Only this rule is checked, or the comparison of each node's state with the model would fail first."""
    must = replacing.must
    monkeypatch.setattr(invariants, "must", lambda *_: None)
    monkeypatch.setattr(replacing, "must", lambda holds, checked: must(holds or checked is not rule, checked))
    defect(monkeypatch)
    assert any(rule.sentence in (run(seed).broken or "") for seed in range(30))
