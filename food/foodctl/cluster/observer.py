"""Read the cluster, and wait until it is in the state that a command needs."""

from __future__ import annotations

from collections.abc import Callable, Collection
from contextlib import suppress
from dataclasses import replace
from xml.etree.ElementTree import ParseError, fromstring

from food.client.client import Client
from food.client.errors import OutcomeUnknown, Refused, Unavailable
from food.client.retry import Request
from food.client.status import Status
from food.conditions.catalog import Code
from food.foodctl.cluster.view import ClusterView
from food.foodctl.pacemaker.temporary_constraints import command_in_progress, delete_leftovers
from food.foodctl.wait import wait_for
from food.pacemaker import cli
from food.pacemaker.cib import Cib, Resource
from food.pacemaker.facts.model import Facts, food_resources
from food.pacemaker.facts.queries import read_cib

DC_TIMEOUT_S = 5.0  # a DC that has just died never replies
PACEMAKER_ERRORS = (Unavailable, ParseError)  # its tools fail while it elects a DC


def is_idle(cib: Cib) -> bool:
    """Ask the DC whether it is idle. The CIB shows an action only after it has begun."""
    if not (dc := cib.names.get(cib.root.get("dc-uuid", ""))):
        return False
    answer = fromstring(cli.run("crmadmin", "--status", dc, "--output-as=xml", timeout_s=DC_TIMEOUT_S))
    return any(element.get("state") == "S_IDLE" for element in answer.iter())


def has_probation(status: Status) -> bool:
    conditions = status.conditions.get(status.primary.node or "", ()) if status.primary else ()
    return any(condition.code is Code.PEER_ON_PROBATION for condition in conditions)


def end_probation(client: Client, status: Status) -> None:
    """Let a peer on probation rejoin. A command that waits for that peer before it demotes the primary must do so."""
    if has_probation(status):
        with suppress(Unavailable, OutcomeUnknown):  # the caller asks again while it waits
            client._run(Request("m", "readmit", ()))


def wait_until(why_wait: Callable[[], str], wait_s: float) -> None:
    """Call `why_wait`, which may read from Pacemaker, until it returns "". Raise TimedOut when the time is up."""
    wait_for(lambda: why_wait() or None, wait_s, transient=PACEMAKER_ERRORS)


class Observer:
    """Reads the state of one food clone, for one run of a command."""

    def __init__(self, client: Client, facts: Facts, resource: Resource) -> None:
        self.client = client
        self._facts = facts
        self._resource = resource

    def read(self, *, asks_dc: bool = False) -> ClusterView:
        """Return the present state, and change nothing.

        Only with `asks_dc` can the view show that Pacemaker is idle. A dead DC takes seconds to time out, so a command
        must not ask while it holds a ban.
        """
        # The order matters. A ban that is missing from this CIB may still have caused a stop. Then either Pacemaker is
        # busy with that stop, or the daemons' status shows it.
        cib = read_cib()
        resource = next((one for one in food_resources(cib) if one.family == self._resource.family), None)
        if resource is None:
            raise Refused(f"{self._resource.top} has been deleted")
        is_known_idle = asks_dc and is_idle(cib)
        return ClusterView(replace(self._facts, cib=cib), resource, is_known_idle, self.client.status(everybody=True))

    def wait(
        self,
        why_wait: Callable[[ClusterView], str],
        wait_s: float,
        *,
        asks_dc: bool = False,
        hint: str = " (--timeout)",
    ) -> ClusterView:
        """Return the first view for which `why_wait` returns "". Raise Refused with its reason when the time is up."""

        def read_and_judge() -> ClusterView | str:
            view = self.read(asks_dc=asks_dc)
            return why_wait(view) or view

        return wait_for(read_and_judge, wait_s, hint, transient=PACEMAKER_ERRORS)

    def why_not_ready(self, view: ClusterView, nodes: Collection[str] = ()) -> str:
        """Return why no node may be stopped now, or "" if one may. Raise Refused if waiting would not help.

        food must run on `nodes` and on the view's own. This deletes leftover constraints and ends a probation, so do
        not call it while the command holds a constraint.
        """
        if delete_leftovers(view.facts.cib, view.resource):
            return "an earlier command has left a constraint"
        nodes = sorted({*nodes, *view.nodes})
        view.check_lasting_obstacles(nodes or view.facts.nodes)
        end_probation(self.client, view.status)
        return command_in_progress(view.facts.cib, view.resource) or view.why_not_ready(nodes)
