"""Wait until Pacemaker has carried out a change, and food would survive the loss of any node."""

from __future__ import annotations

import functools
import time

from food.client.client import Client
from food.client.errors import Unavailable
from food.foodctl.doctor.estimate.failover_time import failover_s_in_effect
from food.foodctl.endpoints import resolve_endpoints
from food.foodctl.facts import causes, gather, locations, scheduler
from food.foodctl.facts.model import FoodResource
from food.foodctl.health import OK, Health, probe
from food.foodctl.pacemaker import cli

POLL_S = 0.5
# Once a failover would work, wait this long for the rest: a warning that ends by itself, or a reload. Pacemaker can
# lose a reload, which the next monitor then makes up for.
SETTLE_S = 15.0


class Readiness:
    """An observer of one food resource, which is given with the parameters that it should have."""

    def __init__(self, food: FoodResource, directory: str) -> None:
        self._food, self._directory = food, directory

    def wait(self, timeout_s: float) -> Health:
        """Return food's health once a failover would work. Otherwise raise Unavailable with the reason."""
        deadline, ready_at = time.monotonic() + timeout_s, None
        while True:
            health, now = self._health_if_ready(), time.monotonic()
            ready_at = (ready_at or now) if health else None
            if health and ready_at and (self._is_settled(health) or now >= min(ready_at + SETTLE_S, deadline)):
                return health
            if now >= deadline:
                raise Unavailable(f"{self._food.resource.id} is not ready after {timeout_s:g} s: {self._obstacles()}")
            if not health:
                self._check_failures()
            time.sleep(POLL_S)

    def _health_if_ready(self) -> Health | None:
        # Pacemaker comes first: until it has acted, the daemons' answers describe the state before the change.
        if self._is_pacemaker_busy():
            return None
        health = probe(self._connect, everybody=True)
        primary = health.status.primary if health.status else None
        return health if health.serves and primary and primary.failover_ready is not False else None

    def _is_pacemaker_busy(self) -> bool:
        """Return whether the scheduler has actions for food. `crm_resource --wait` would wait for all resources."""
        graph = f"{self._directory}/pending.xml"
        try:
            cli.run("crm_simulate", "--live-check", "--run", "--save-graph", graph, CIB_shadow_dir=self._directory)
            return any(action.resource == self._food.resource.id for action in scheduler.read_actions(graph))
        except scheduler.FAILED:  # for example while the CIB is synchronized
            return True

    def _is_settled(self, health: Health) -> bool:
        assert health.status
        outdated = gather.from_status(self._food.resource, health.status).outdated  # they report no failover_s
        reported = {daemon.failover_s or 0 for daemon in health.status.nodes.values() if daemon.node not in outdated}
        return health.level == OK and reported <= {failover_s_in_effect(self._food)}

    def _check_failures(self) -> None:
        """Raise Unavailable if Pacemaker has given up on a node, so that waiting cannot help."""
        facts, resource = gather.read_cluster(), self._food.resource
        nodes = self._food.members or locations.hosts(facts, resource)
        if failures := [failure for node in nodes if (failure := causes.failure(facts, resource, node))]:
            raise Unavailable(causes.joined(failures))

    def _obstacles(self) -> str:
        health = probe(self._connect, everybody=True)
        food = gather.from_status(self._food.resource, health.status)
        reasons = (causes.of_silent_members if health.serves else causes.of_outage)(gather.read_cluster(), food)
        busy = (
            ["Pacemaker still has actions to run for it, which crm_mon -A1 shows"] if self._is_pacemaker_busy() else []
        )
        return "; ".join([health.text, *map(str, reasons), *busy])

    def _connect(self) -> Client:
        endpoints, key_file = self._endpoints
        return Client(endpoints, timeout_s=gather.DAEMONS_S, node_id=self._food.resource.id, key_file=key_file)

    @functools.cached_property
    def _endpoints(self) -> tuple[list[str], str | None]:
        """The daemons' addresses and key. They are resolved once, because each derived key keeps a descriptor open."""
        return resolve_endpoints(None, self._food.resource.id, None, quiet=True)
