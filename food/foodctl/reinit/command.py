"""Run the steps of `foodctl reinit`: stop food here, move the store, and wait until the new one has taken its place."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path

from food.client.client import Client
from food.client.errors import FoodError, OutcomeUnknown, Refused, Unavailable
from food.client.target import Target
from food.conditions import timeline
from food.foodctl import endpoints, members
from food.foodctl.cluster.ban_check import check_bans, restart_on
from food.foodctl.cluster.observer import Observer
from food.foodctl.cluster.view import ClusterView
from food.foodctl.facts.causes import joined
from food.foodctl.interface import REINIT_S, OperatorClient, confirm, make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.notices import announce
from food.foodctl.pacemaker.temporary_constraints import (
    Purpose,
    ban,
    command_in_progress,
    delete_leftovers,
    holding,
    renew,
)
from food.foodctl.promoted_role import read_clone
from food.foodctl.reinit.data_directory import DataDirectory
from food.foodctl.reinit.decision import LocalNode
from food.foodctl.reinit.location import find_data_directory
from food.pacemaker.cib import Resource
from food.pacemaker.facts.model import Facts
from food.pacemaker.parameters import is_external

READY_S = 60.0  # for the cluster to allow the stop, and again for the stop
BAN_S = 75.0  # if the machine dies, the ban lasts this long
RENEW_EVERY_S = 30.0  # how often the wait for the stop renews the ban
PRIMARY_SILENT_S = 3.0  # a primary may miss one request for its status, but after this long it counts as lost
MIB = 1024 * 1024


def do_reinit(options: argparse.Namespace) -> int:
    facts, resource = read_clone(options, Purpose.REINIT)
    node = facts.local
    if options.node.lower() != node.lower():
        raise ValueError(f"this is {node}, not {options.node}: run reinit on the node whose store you want to replace")
    if is_external(resource.parameters):
        raise Refused(
            f"with external=true, Pacemaker cannot stop {resource.id}: replace the store as in"
            " handbook/guides/install.md#start-food-outside-pacemaker"
        )
    timeout_s, options.id, options.timeout = options.timeout, resource.id, None
    with _client_of_all_nodes(resource) as client:
        directory = find_data_directory(facts.cib, resource)
        reinit = Reinit(client, facts, resource, directory, timeout_s)
        ask = partial(_confirm_side_effects, options)
        location = reinit.set_store_aside(
            ask, partial(_announce, options, node), abandons_writes=options.abandon_writes
        )
        earlier = [str(path) for path in directory.stores_set_aside if path != location]
        for path in earlier:
            warn(f"a store that was set aside earlier is in {path}")
        try:
            local = reinit.wait_for_new_store(lambda: make_client(options))
            directory.end_run()
        except (FoodError, OSError) as error:
            raise OutcomeUnknown(f"the old store is set aside, but {error}") from None
    fields = {
        "node": node,
        "set_aside": str(location) if location else None,
        "set_aside_earlier": earlier,
        "in_sync": not local.stays_stopped,
    }
    print_result(options, _describe(local), fields)
    return 0


def _client_of_all_nodes(resource: Resource) -> Client:
    """Return a client that does not rely on this node's daemon, which may stop, or belong to another cluster."""
    addresses, key_file = endpoints.find(resource.id)
    if not addresses:
        raise Unavailable(f"{resource.id} is not in this node's copy of the CIB yet: run this command again")
    return OperatorClient._for_target(Target(addresses, resource.id, key_file))


def _confirm_side_effects(options: argparse.Namespace, view: ClusterView) -> None:
    """Name the other resources that would stop with food on this node, and ask if there are any."""
    node = view.facts.local
    if not view.is_started(node):
        return
    try:
        effects = check_bans(view, restart_on(view.resource, node))
    except Refused as error:
        raise Refused(f"nothing was changed: {error}") from None
    for line in effects.describe():
        warn(line)
    if effects.dependents:
        confirm(options, f"Stop {view.resource.id} on {node}?")


def _announce(options: argparse.Namespace, node: str) -> None:
    with suppress(FoodError), make_client(options) as client:  # unlike the shared key, root on a node may send a notice
        announce(client, timeline.Purpose.REINIT, node, READY_S)


def _describe(local: LocalNode) -> str:
    if not local.stays_stopped:
        role = "member" if local.row and local.row.voting else "learner"
        return f"{local.node} has a new store, and is in sync as a {role}"
    text = f"{local.node} copies the primary's data once food starts there: {joined(local.obstacles)}"
    return f"{text}. Then run foodctl member replace {local.node}" if local.has_lost_member else text


class Reinit:
    """One run of the command. `timeout_s` limits each wait; None selects the defaults."""

    def __init__(
        self, client: Client, facts: Facts, resource: Resource, directory: DataDirectory, timeout_s: float | None
    ) -> None:
        self._observer = Observer(client, facts, resource)
        self._resource = resource
        self._directory = directory
        self._node = facts.local
        self._ready_s = timeout_s or READY_S
        self._catch_up_s = timeout_s or REINIT_S
        self._primary_seen_at = 0.0
        self._ban_renewed_at = 0.0
        self._old_store = ""  # the ID of the store that was set aside, if food ran with it
        self._was_stopped = False  # Pacemaker kept food off this node before the command began

    def set_store_aside(
        self, ask: Callable[[ClusterView], None], announce_stop: Callable[[], None], *, abandons_writes: bool
    ) -> Path | None:
        """Stop food here, move its store, and return where that is. Return None if an earlier run has moved it."""
        before = self._wait_until_ready(abandons_writes)
        if not self._is_store_replaced(before):
            ask(before.cluster)
            # The simulation and the question take time, in which this node may have become the primary.
            before = self._wait_until_ready(abandons_writes)
        self._was_stopped = before.stays_stopped
        if self._is_store_replaced(before):
            warn(f"the store on {self._node} has already been replaced, so only the remaining steps are run")
            self._directory.finish_interrupted_move()
            return None
        self._old_store = before.own.store if before.own else ""
        if before.primary and before.own and not before.conflict:  # otherwise, the stop leaves no row
            announce_stop()
        self._primary_seen_at = time.monotonic()
        self._ban_renewed_at = time.monotonic()
        if not self._was_stopped:
            warn(f"stopping food on {self._node}")
        with holding(ban(self._resource, self._node, {}, BAN_S, Purpose.REINIT)):
            try:
                self._wait(lambda local: self._why_not_move(local, before, abandons_writes), self._ready_s)
                location = self._directory.set_store_aside("an operator ran foodctl reinit")
            except Refused as error:
                raise Refused(f"the store was not moved: {error}") from None
            except BlockingIOError:
                raise Refused(f"the store was not moved: food still runs on {self._node}; see crm_mon -A1") from None
            except OSError as error:
                raise OutcomeUnknown(f"moving the store failed: {error}; run the same command again") from None
        warn(f"the old store is in {location}")
        return location

    def _wait_until_ready(self, abandons_writes: bool) -> LocalNode:
        """Return a state in which food may be stopped here, or in which the store is replaced already."""
        why_not_begin = partial(self._why_not_begin, abandons_writes=abandons_writes)
        try:
            return self._wait(why_not_begin, self._ready_s, asks_dc=True)
        except Refused as error:
            raise Refused(f"nothing was changed: {error}") from None

    def _is_store_replaced(self, local: LocalNode) -> bool:
        if local.own:
            if local.primary and not local.conflict and self._directory.has_unfinished_run:
                return True  # the new store may be a member by now
            # The record of a join outlasts an interrupted run, and means nothing once that store is a member.
            is_learner = local.row is not None and not local.row.voting and not local.conflict
            return local.has_new_store or (is_learner and self._directory.is_joining(local.own.store))
        if not local.stays_stopped or self._directory.has_store:
            return False
        if not self._directory.has_store_set_aside:  # the old store may be on a disk that is not mounted
            raise Refused(f"there is no store in {self._directory.path}: check data_dir and its mount")
        return True

    def _why_not_begin(self, local: LocalNode, abandons_writes: bool) -> str:
        if delete_leftovers(local.cluster.facts.cib, self._resource):
            return "an earlier command has left a constraint"
        if self._is_store_replaced(local):
            return ""
        if why := local.why_not_stop(abandons_writes=abandons_writes):
            return why
        if other := command_in_progress(local.cluster.facts.cib, self._resource):
            return other
        if not self._directory.has_store:
            return f"there is no store in {self._directory.path}, and food has not started on {self._node}"
        self._check_free_space(local)
        return "" if local.cluster.is_idle else "Pacemaker is busy: see crm_mon -A1"

    def _check_free_space(self, local: LocalNode) -> None:
        needed_bytes = (local.primary.size_bytes or 0) if local.primary else 0
        if (free_bytes := self._directory.free_bytes) < needed_bytes:
            raise Refused(
                f"{self._directory.path} has {free_bytes // MIB} MiB free, but a new store beside the old one needs at"
                f" least {needed_bytes // MIB + 1} MiB: free some space there"
            )

    def _why_not_move(self, local: LocalNode, before: LocalNode, abandons_writes: bool) -> str:
        """Return why the store must stay for now. Raise Refused if food must run here again with that store."""
        if local.primary:
            self._primary_seen_at = time.monotonic()
        elif before.primary and time.monotonic() - self._primary_seen_at > PRIMARY_SILENT_S:
            # The others may need this node to elect a new one.
            raise Refused(f"{before.primary.node} is no longer the primary: see foodctl status")
        # What one primary has confirmed about this store says nothing about the log of the next one.
        if not abandons_writes and local.primary and _term(local) != _term(before):
            raise Refused("the primary has changed meanwhile: run the same command again")
        why = local.why_not_move(abandons_writes=abandons_writes)
        if why and time.monotonic() - self._ban_renewed_at > RENEW_EVERY_S:
            renew(self._resource, Purpose.REINIT, BAN_S)
            self._ban_renewed_at = time.monotonic()
        return why

    def wait_for_new_store(self, make_local_client: Callable[[], Client]) -> LocalNode:
        """Wait until the new store has the old one's place, or until it is clear that food stays stopped here."""
        local = self._wait_until_back()
        if local.stays_stopped:
            return local
        assert local.own
        if local.has_lost_member or self._directory.is_joining(local.own.store):
            self._directory.begin_joining(local.own.store)
            with make_local_client() as client:  # only root on a node may change the members, if there are users
                members.change(client, "replace", self._node, False, self._catch_up_s)
            local = self._wait_until_back()
            self._directory.end_joining()
        return local

    def _wait_until_back(self) -> LocalNode:
        local = self._wait(self._why_not_back, self._catch_up_s)
        if local.stays_stopped and not self._was_stopped:
            raise Refused(f"food does not start on {self._node}: {joined(local.obstacles)}")
        return local

    def _why_not_back(self, local: LocalNode) -> str:
        if local.own and local.own.store == self._old_store:
            self._directory.end_run()  # or the next run would take that store for the new one
            raise Refused(
                f"{self._node} runs with that store again, from a copy outside {self._directory.path}: check data_dir,"
                " and run this command again"
            )
        return "" if local.stays_stopped else local.why_not_back()

    def _wait(self, why_wait: Callable[[LocalNode], str], wait_s: float, *, asks_dc: bool = False) -> LocalNode:
        return LocalNode(self._observer.wait(lambda cluster: why_wait(LocalNode(cluster)), wait_s, asks_dc=asks_dc))


def _term(local: LocalNode) -> object:
    """Identify the primary's time in that role."""
    return local.primary and (local.primary.cluster, local.primary.promise)
