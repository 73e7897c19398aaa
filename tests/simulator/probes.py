"""The kernels that answer the probes (protocol.md, O17), and the firewall that makes them lie."""

from __future__ import annotations

from random import Random
from typing import TYPE_CHECKING

from simulator.invariants import must
from simulator.node import Node
from simulator.rules import Rule

if TYPE_CHECKING:
    from simulator.setup_runs import SetupRun

ONLY_THE_DEAD = Rule("no verdict on a node that accepts connections, or that the witness hears", "O17")
VERDICT, FALSE_VERDICT = "verdict", "false verdict"
EVIDENCE_MS = 1_000  # a verdict may rest on what has happened this long ago
LIE_MS = (60, 150, 400)


class Kernels:
    def __init__(self, sim: SetupRun) -> None:
        self._sim = sim
        self._rng = Random(f"kernels {sim.seed}")  # a separate generator, so that the rest of the run is unaffected
        self.has_power: dict[str, bool] = {}  # by node that is down. Unless a fault has set it, it is random
        self._incarnations: dict[str, int] = {}  # by node: the process that ran at the last step
        self._lies_until_ms: dict[str, int] = {}  # by observer
        self._suspect_ms: dict[str, int] = {}  # by node: when a verdict on it was last justified
        self._verdicts: set[tuple[str, str]] = set()  # (observer, subject), as of the last step
        self._called_ms: dict[str, int] = {}  # by node: when the witness last had a call from it

    def on_witness_call(self, name: str) -> int:
        """Record a call, and return for how long the witness has had none from another node."""
        now = self._called_ms[name] = self._sim.now
        return now - max((at_ms for other, at_ms in self._called_ms.items() if other != name), default=0)

    def lie(self, observer: Node) -> int:
        """Let a firewall reset a node's connections and probes for a moment, and return for how long."""
        sim, duration_ms = self._sim, self._rng.choice(LIE_MS)
        self._lies_until_ms[observer.name] = sim.now + duration_ms
        sim.network.isolate(observer.name, sim.names, inward=True, outward=False)
        sim.after(duration_ms, sim.faults.heal, observer.name)
        if observer.up:
            observer.running.probe.on_connection_closed(observer.now)
        return duration_ms

    def lie_at_random(self) -> None:
        if self._sim.chaos:
            self.lie(self._rng.choice(self._sim.nodes))
            self._sim.after(self._rng.randrange(200, 3_000), self.lie_at_random)

    def notice_exits(self) -> None:
        """Close the connections of each process that has ended on a host with power."""
        sim = self._sim
        for node in sim.nodes:
            has_ended = self._incarnations.pop(node.name, node.incarnation) != node.incarnation
            if has_ended and self.has_power.setdefault(node.name, self._rng.random() < 0.5):
                for other in sim.nodes:
                    if other.up and not other.frozen and (node.name, other.name) not in sim.network.cuts:
                        other.running.probe.on_connection_closed(other.now)
            if node.up:
                self._incarnations[node.name] = node.incarnation
                self.has_power.pop(node.name, None)
            if has_ended or self._may_seem_down(node):
                self._suspect_ms[node.name] = sim.now

    def _may_seem_down(self, node: Node) -> bool:
        sim = self._sim
        cuts = [cut for cut in sim.network.cuts if node.name in cut]
        if not node.up or node.frozen or not cuts:
            return not node.up or node.frozen
        core = node.running
        is_watching = core.backup or (core.primary and core.pair.other_member())
        is_calling = is_watching and node.paused_until_ms <= sim.now and not any("witness" in cut for cut in cuts)
        return sim.chaos or len(sim.nodes) > 2 or not is_calling

    def step(self, observer: Node) -> None:
        """Carry out the due probe of a node that runs, and check its verdict."""
        sim, probe = self._sim, observer.running.probe
        if name := probe.start_due_probe(observer.now):
            target = sim.node(name)
            is_cut = {(observer.name, name), (name, observer.name)} & sim.network.cuts.keys()
            if sim.now < self._lies_until_ms.get(observer.name, 0):
                probe.on_refused(name)
            elif not is_cut and target.up and not target.frozen:
                probe.on_accepted(name)
            elif not is_cut and not target.up and self.has_power.get(name):
                probe.on_refused(name)
        self._check_verdict(observer)

    def _check_verdict(self, observer: Node) -> None:
        sim, peer = self._sim, observer.running.silence.down_peer
        if peer is None:
            self._verdicts = {verdict for verdict in self._verdicts if verdict[0] != observer.name}
        elif (observer.name, peer.node) not in self._verdicts:
            self._verdicts.add((observer.name, peer.node))
            is_lie = sim.now - self._lies_until_ms.get(observer.name, -EVIDENCE_MS) < EVIDENCE_MS
            sim.count(FALSE_VERDICT if is_lie else VERDICT)
            is_justified = sim.now - self._suspect_ms.get(peer.node, -EVIDENCE_MS) < EVIDENCE_MS
            must(is_lie or is_justified, ONLY_THE_DEAD, None)
