"""The seeded defects in reads, leases and watches. defects.py lists them together with the others."""

from __future__ import annotations

from collections import deque
from contextlib import contextmanager
from itertools import chain
from unittest.mock import patch

from simulator.defects import replaced

from food.core.requests import watches
from food.core.roles.backup import Backup
from food.core.roles.lease_checkpoints import LeaseCheckpoints
from food.core.roles.primary import Primary
from food.core.state.callers import ROOT
from food.core.state.lease_clock import LeaseClock
from search.clients import Request


@contextmanager
def read_round_survives_epoch():
    def inherit(original, self, local, *args):
        original(self, local, *args)
        self._round = getattr(local, "read_round", 0)

    def remember(original, self, *args):
        original(self, *args)
        self._local.read_round = self._round

    with replaced(Backup, "__init__", inherit), replaced(Backup, "on_heartbeat", remember):
        yield


def oldest_round_confirms_all(original, self, now_ms):
    if self._reads_sent:
        oldest_round, _ = self._reads_sent[0]
        self._reads_sent = deque((oldest_round, reads) for _, reads in self._reads_sent)
    original(self, now_ms)


def learner_confirms_reads(original, self, sender, ack, now_ms):
    if sender.store not in self._local.voters:
        self._acked_round.update(dict.fromkeys(self._local.voters, ack.round))
    original(self, sender, ack, now_ms)


def countdowns_survive_epoch(original, self, local, *args):
    original(self, local, *args)
    if former_clock := getattr(local, "lease_clock", None):
        self.leases._countdowns = former_clock._countdowns
    local.lease_clock = self.leases


def step_down_confirms_renewals(original, self):
    for reads in (self._reads_next, *(reads for _, reads in self._reads_sent)):
        for read in [read for read in reads if read.op == "renew"]:
            reads.remove(read)
            self._local.outbox.reply(read.request, self._query(read, read.since_ms))
    original(self)


def waiting_watch_skips_a_gap(original, self, *args):
    for watch in chain.from_iterable(self._waiting.values()):
        watch.after = max(watch.after, self._local.state.recent.since)
    original(self, *args)


def subscription_skips_the_rest(original, self, watch, after):
    original(self, watch, self._local.state.revision)


def expiry_is_deferred(original, self, now_ms, *args):
    def defer_or_append(append, primary, kind, data):
        is_deferred = primary.bulk_writes.try_defer(Request("expiry"), data, ROOT, b"")
        return primary._last_expiry_index if is_deferred else append(primary, kind, data)

    with replaced(Primary, "_append", defer_or_append):
        return original(self, now_ms, *args)


def checkpoint_is_too_short(original, self, *args):
    return {lease_id: remaining_ms // 2 + 1 for lease_id, remaining_ms in original(self, *args).items()}


def checkpoint_counts_once_applied(original, self, remaining_ms):
    """Read only the applied state, as the rule for a lease's owner does."""
    command = original(self, remaining_ms)
    self._unapplied.clear()
    return command


def checkpoint_is_cleared_once_appended(original, self, lease_id):
    return not self.newest_ms(lease_id)


def checkpoint_ignores_pending_grants(original, self, now_ms, granting):
    return original(self, now_ms, ())


CLIENT_DEFECTS = {
    "checkpoint_is_too_short": lambda: replaced(LeaseClock, "take_due_checkpoints", checkpoint_is_too_short),
    "checkpoint_counts_once_applied": lambda: replaced(
        LeaseCheckpoints, "reserve_entry", checkpoint_counts_once_applied
    ),
    "checkpoint_is_cleared_once_appended": lambda: replaced(
        LeaseCheckpoints, "is_cleared", checkpoint_is_cleared_once_appended
    ),
    "checkpoint_ignores_pending_grants": lambda: replaced(
        LeaseClock, "take_due_checkpoints", checkpoint_ignores_pending_grants
    ),
    "expiry_is_deferred": lambda: replaced(Primary, "revoke_due_leases", expiry_is_deferred),
    "read_round_survives_epoch": read_round_survives_epoch,
    "oldest_round_confirms_all": lambda: replaced(Primary, "_serve_reads", oldest_round_confirms_all),
    "learner_confirms_reads": lambda: replaced(Primary, "on_ack", learner_confirms_reads),
    "countdowns_survive_epoch": lambda: replaced(Primary, "__init__", countdowns_survive_epoch),
    "step_down_confirms_renewals": lambda: replaced(Primary, "step_down", step_down_confirms_renewals),
    "waiting_watch_skips_a_gap": lambda: replaced(watches.Watches, "send_due_replies", waiting_watch_skips_a_gap),
    "subscription_skips_the_rest": lambda: replaced(watches.Watches, "_renew", subscription_skips_the_rest),
    "shared_scan_repeats_changes": lambda: patch.object(watches, "bisect_right", lambda *_, key: 0),
}
