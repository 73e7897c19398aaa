"""Run the steps of `foodctl reinit`: stop food here, move the store, and wait until the new one has taken its place."""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from xml.etree.ElementTree import ParseError

from food.client.client import Client
from food.client.errors import FoodError, OutcomeUnknown, Refused, Unavailable
from food.client.target import Target
from food.foodctl import endpoints, members
from food.foodctl.facts.causes import joined
from food.foodctl.facts.gather import from_status
from food.foodctl.interface import REINIT_S, OperatorClient, make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.pacemaker.ban_check import Step, check_bans
from food.foodctl.pacemaker.controller import is_idle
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
from food.foodctl.reinit.decision import View
from food.foodctl.reinit.location import find_data_directory
from food.pacemaker.cib import Resource
from food.pacemaker.facts.model import Facts
from food.pacemaker.facts.queries import read_cib
from food.pacemaker.facts.scheduler import Scheduler
from food.pacemaker.instances import Instance, instance
from food.pacemaker.parameters import is_external

CHECK_EVERY_S = 0.5
REPORT_EVERY_S = 10.0  # how often a wait prints its reason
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
            " handbook/guides/outside-pacemaker.md"
        )
    timeout_s, options.id, options.timeout = options.timeout, resource.id, None
    with _client_of_all_nodes(resource) as client:
        directory = find_data_directory(facts.cib, resource)
        reinit = Reinit(client, facts, resource, directory, timeout_s)
        location = reinit.set_store_aside(abandons_writes=options.abandon_writes)
        earlier = [str(path) for path in directory.stores_set_aside if path != location]
        for path in earlier:
            warn(f"a store that was set aside earlier is in {path}")
        try:
            view = reinit.wait_for_new_store(lambda: make_client(options))
        except (FoodError, OSError) as error:
            raise OutcomeUnknown(f"the old store is set aside, but {error}") from None
    fields = {
        "node": node,
        "set_aside": str(location) if location else None,
        "set_aside_earlier": earlier,
        "in_sync": not view.stays_stopped,
    }
    print_result(options, _describe(view), fields)
    return 0


def _client_of_all_nodes(resource: Resource) -> Client:
    """Return a client that does not rely on this node's daemon, which may stop, or belong to another cluster."""
    addresses, key_file = endpoints.find(resource.id)
    if not addresses:
        raise Unavailable(f"{resource.id} is not in this node's copy of the CIB yet: run this command again")
    return OperatorClient._for_target(Target(addresses, resource.id, key_file))


def check_ban(view: View) -> None:
    """Raise Refused if Pacemaker would answer a ban with more than a restart of food on this node."""
    if view.instance is Instance.STOPPED:
        return
    constraint = ban(view.resource, view.node, {}, BAN_S, Purpose.REINIT)

    def play(scheduler: Scheduler) -> list[Step]:
        return [Step(view.node, scheduler.actions_of_restart(view.resource, constraint, view.node))]

    food = from_status(view.resource, view.status)
    running = [
        node for node in view.facts.nodes if instance(view.facts.cib, view.resource, node) is not Instance.STOPPED
    ]
    check_bans(replace(view.facts, foods=[food]), view.resource, {*food.members, *running}, play)


def _describe(view: View) -> str:
    if not view.stays_stopped:
        role = "member" if view.row and view.row.voting else "learner"
        return f"{view.node} has a new store, and is in sync as a {role}"
    text = f"{view.node} copies the primary's data once food starts there: {joined(view.obstacles)}"
    return f"{text}. Then run foodctl member replace {view.node}" if view.has_lost_member else text


class Reinit:
    """One run of the command. `timeout_s` limits each wait; None selects the defaults."""

    def __init__(
        self, client: Client, facts: Facts, resource: Resource, directory: DataDirectory, timeout_s: float | None
    ) -> None:
        self._client, self._facts, self._resource, self._directory = client, facts, resource, directory
        self._node = facts.local
        self._ready_s = timeout_s or READY_S
        self._catch_up_s = timeout_s or REINIT_S
        self._primary_seen_at = 0.0
        self._ban_renewed_at = 0.0
        self._old_store = ""  # the ID of the store that was set aside, if food ran with it
        self._was_stopped = False  # Pacemaker kept food off this node before the command began

    def set_store_aside(self, *, abandons_writes: bool) -> Path | None:
        """Stop food here, move its store, and return where that is. Return None if an earlier run has moved it."""
        try:
            before = self._wait_until_ready(abandons_writes)
        except Refused as error:
            raise Refused(f"nothing was changed: {error}") from None
        self._was_stopped = before.stays_stopped
        if self._is_store_replaced(before):
            warn(f"the store on {self._node} has already been replaced, so only the remaining steps are run")
            self._directory.finish_interrupted_move()
            return None
        self._old_store = before.own.store if before.own else ""
        self._primary_seen_at = time.monotonic()
        self._ban_renewed_at = time.monotonic()
        if not self._was_stopped:
            warn(f"stopping food on {self._node}")
        with holding(ban(self._resource, self._node, {}, BAN_S, Purpose.REINIT)):
            try:
                self._wait(lambda view: self._why_not_move(view, before, abandons_writes), self._ready_s)
                location = self._directory.set_store_aside("an operator ran foodctl reinit")
            except Refused as error:
                raise Refused(f"the store was not moved: {error}") from None
            except BlockingIOError:
                raise Refused(f"the store was not moved: food still runs on {self._node}; see crm_mon -A1") from None
            except OSError as error:
                raise OutcomeUnknown(f"moving the store failed: {error}; run the same command again") from None
        warn(f"the old store is in {location}")
        return location

    def _wait_until_ready(self, abandons_writes: bool) -> View:
        """Return a state in which food may be stopped here, or in which the store is replaced already."""
        why_not_begin = partial(self._why_not_begin, abandons_writes=abandons_writes)
        view = self._wait(why_not_begin, self._ready_s)
        if self._is_store_replaced(view):
            return view
        check_ban(view)
        # The simulation takes seconds, in which this node may have become the primary.
        return self._wait(why_not_begin, self._ready_s)

    def _is_store_replaced(self, view: View) -> bool:
        if view.own:
            # The record of a join outlasts an interrupted run, and means nothing once that store is a member.
            is_learner = view.row is not None and not view.row.voting and not view.conflict
            return view.has_new_store or (is_learner and self._directory.is_joining(view.own.store))
        if not view.stays_stopped or self._directory.has_store:
            return False
        if not self._directory.has_store_set_aside:  # the old store may be on a disk that is not mounted
            raise Refused(f"there is no store in {self._directory.path}: check data_dir and its mount")
        return True

    def _why_not_begin(self, view: View, abandons_writes: bool) -> str:
        if self._is_store_replaced(view):
            return ""
        if why := view.why_not_stop(abandons_writes=abandons_writes):
            return why
        if other := command_in_progress(view.facts.cib, self._resource):
            return other
        if not self._directory.has_store:
            return f"there is no store in {self._directory.path}, and food has not started on {self._node}"
        self._check_free_space(view)
        return "" if is_idle(view.facts.cib) else "Pacemaker is busy: see crm_mon -A1"

    def _check_free_space(self, view: View) -> None:
        needed_bytes = (view.primary.size_bytes or 0) if view.primary else 0
        if (free_bytes := self._directory.free_bytes) < needed_bytes:
            raise Refused(
                f"{self._directory.path} has {free_bytes // MIB} MiB free, but a new store beside the old one needs at"
                f" least {needed_bytes // MIB + 1} MiB: free some space there"
            )

    def _why_not_move(self, view: View, before: View, abandons_writes: bool) -> str:
        """Return why the store must stay for now. Raise Refused if food must run here again with that store."""
        if view.primary:
            self._primary_seen_at = time.monotonic()
        elif before.primary and time.monotonic() - self._primary_seen_at > PRIMARY_SILENT_S:
            # The others may need this node to elect a new one.
            raise Refused(f"{before.primary.node} is no longer the primary: see foodctl status")
        # What one primary has confirmed about this store says nothing about the log of the next one.
        if not abandons_writes and view.primary and _term(view) != _term(before):
            raise Refused("the primary has changed meanwhile: run the same command again")
        why = view.why_not_move(abandons_writes=abandons_writes)
        if why and time.monotonic() - self._ban_renewed_at > RENEW_EVERY_S:
            renew(self._resource, Purpose.REINIT, BAN_S)
            self._ban_renewed_at = time.monotonic()
        return why

    def wait_for_new_store(self, make_local_client: Callable[[], Client]) -> View:
        """Wait until the new store has the old one's place, or until it is clear that food stays stopped here."""
        view = self._wait_until_back()
        if view.stays_stopped:
            return view
        assert view.own
        if view.has_lost_member or self._directory.is_joining(view.own.store):
            self._directory.begin_joining(view.own.store)
            with make_local_client() as client:  # only root on a node may change the members, if there are users
                members.change(client, "replace", self._node, False, self._catch_up_s, warn)
            view = self._wait_until_back()
            self._directory.end_joining()
        return view

    def _wait_until_back(self) -> View:
        view = self._wait(self._why_not_back, self._catch_up_s)
        if view.stays_stopped and not self._was_stopped:
            raise Refused(f"food does not start on {self._node}: {joined(view.obstacles)}")
        return view

    def _why_not_back(self, view: View) -> str:
        if view.own and view.own.store == self._old_store:
            raise Refused(
                f"{self._node} runs with that store again, from a copy outside {self._directory.path}: check data_dir,"
                " and run this command again"
            )
        return "" if view.stays_stopped else view.why_not_back()

    def _read(self) -> View:
        cib = read_cib()
        if delete_leftovers(cib, self._resource):
            cib = read_cib()
        return View(self._node, replace(self._facts, cib=cib), self._resource, self._client.status(everybody=True))

    def _wait(self, why_wait: Callable[[View], str], wait_s: float) -> View:
        """Return the first state for which `why_wait` returns "". Raise Refused with its reason when the time is up."""
        began = reported = time.monotonic()
        while True:
            try:
                view = self._read()
                if not (why := why_wait(view)):
                    return view
            except (Unavailable, ParseError) as error:  # Pacemaker's tools fail while it elects a DC
                why = str(error)
            now = time.monotonic()
            if now - began > wait_s:
                raise Refused(f"the wait ended after {wait_s:g} s (--timeout): {why}")
            if now - reported > REPORT_EVERY_S:
                reported = now
                warn(f"waiting: {why}")
            time.sleep(CHECK_EVERY_S)


def _term(view: View) -> object:
    """Identify the primary's time in that role."""
    return view.primary and (view.primary.cluster, view.primary.promise)
