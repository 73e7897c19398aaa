"""food under Pacemaker's real scheduler, without running any of food's processes.

Each node is a simulated member with the real AgentRequests and the real Reconciler. The guardian's command lines change
a saved CIB. crm_simulate then plans Pacemaker's actions, which are applied to the members until the cluster is stable.
"""

from __future__ import annotations

import xml.etree.ElementTree as ET
from collections.abc import Iterable
from pathlib import Path
from typing import Any, cast

from scores.scheduler import RESOURCE, Scheduler
from simulator.node import Node
from simulator.scripted import ScriptedSimulation
from support.statuses import health_of

from food.core.raft.messages import Append, Chunk, FetchReply, Message
from food.daemon.control.agent_requests import OCF_RUNNING_PROMOTED, OCF_SUCCESS, AgentRequests
from food.daemon.control.guardian_client import GuardianClient
from food.guardian.guardian import Guardian
from food.guardian.reconciler import Reconciler
from food.guardian.run_directory import RunDirectory
from food.shared.security.encryption_keys import INSECURE
from food.shared.wire.codec import pack, unpack

ITERATION_MS = 50
QUIET_MS = 5_000  # longer than any delay before food reports something to Pacemaker
ROUNDS_MAX = 200
TRANSITIONS_MAX = 8  # per event: a cluster that needs this many is flapping
DETECTED_MS = 2_000
TRANSITION_MS = 200  # about what Pacemaker needs for a transition
ACTION_MS = 5_000
INTERVALS_MS = {True: 10_000, False: 11_000}  # of the two monitors, by whether promoted
NOT_RUNNING = 7


class Links(ScriptedSimulation):
    """A scripted simulation that can isolate nodes, or drop the log entries that are sent to them."""

    cut: frozenset[str] = frozenset()
    lagging: frozenset[str] = frozenset()

    def carry(self, source: Node, target: str, message: Message, published: bool = False) -> None:
        late = target in self.lagging and isinstance(message, Append | FetchReply | Chunk)
        if not late and not self.cut & {source.name, target}:
            super().carry(source, target, message, published)


class NullRunDirectory(RunDirectory):
    def write_reason_for_agent(self, text: str) -> None:
        pass

    def add_attribute_names(self, names: Iterable[str]) -> None:
        pass


class FakeGuardian(Guardian):
    """A guardian that writes no files and runs no CLI tools. The simulation supplies the time."""

    def __init__(self, name: str, nodes: list[str], now_s: float):
        parameters = {"id": RESOURCE, "user": "root", "node": name, "plaintext": INSECURE}
        super().__init__(parameters, foreground=True)
        self.reconciler = Reconciler(now_s, 1_500, self.instance)
        self.reconciler.nodes.addresses = dict.fromkeys(nodes, "10.0.0.1")
        self.files = NullRunDirectory("")
        self.daemon_link = self.new_daemon_link()


def _ignore(level: str, text: str) -> None:
    pass


class Instance:
    """One node's guardian and its daemon. They call each other instead of using a pipe."""

    def __init__(self, model: PacemakerModel, name: str):
        self.model, self.name = model, name
        self.guardian = FakeGuardian(name, model.sim.names, model.now_s)
        self.reconciler = self.guardian.reconciler
        self._last_request = 0
        self._open: set[int] = set()
        replica = model.sim.node(name).running
        pipe = cast(Any, self)
        self.guardian_client = GuardianClient(
            replica, health_of(replica), pipe, RESOURCE, _ignore, model.sim.now, external=False
        )
        self.agent_requests = AgentRequests(replica, pipe, self.guardian_client, _ignore)

    # The GuardianPipe interface that AgentRequests uses

    def request(self, **fields: Any) -> int:
        self._last_request += 1
        self._open.add(self._last_request)
        self.guardian.daemon_link.handle_request({"order": self._last_request, **fields}, self.model.now_s)
        return self._last_request

    def send(self, **fields: Any) -> None:
        if "role" in fields:
            self.reconciler.role_changed(fields["role"], self.model.now_s)

    def is_pending(self, number: int) -> bool:
        return number in self._open

    # What the guardian does

    def jobs(self) -> None:
        reconciler, now = self.reconciler, self.model.now_s
        while (job := reconciler.next_job(now)) is not None:
            if job.kind == "list_nodes" or job.kind.endswith("attribute"):
                if job.kind == "set_attribute":
                    self.model.attributes[self.name, job.name] = str(job.value)
                value = self.model.attributes.get((self.name, job.name), "")
                reconciler.on_job_done(job, 0, value, "", now)  # read from Corosync, or informational
                continue
            # food can do without these.
            if job.kind in ("get_membership", "get_crm_mon", "get_successor", "get_cib_version"):
                reconciler.on_job_done(job, 1, "", "not simulated", now)
                continue
            if job.kind in ("get_fencing", "get_node_state"):
                shown = self.model.fencing_history() if job.kind == "get_fencing" else self.model.node_state(job.name)
                reconciler.on_job_done(job, 0, shown, "", now)
                continue
            status, output = self.model.scheduler.run(reconciler.command(job))
            reconciler.on_job_done(job, status, output, "", now)
        for number, _ in reconciler.outbox.replies:
            self._open.discard(number)
        for check in reconciler.outbox.peer_checks:
            self.guardian_client.on_peer_check(check, self.model.sim.now)
        reconciler.outbox.clear()


class PacemakerModel:
    def __init__(self, size: int, scratch: Path):
        """Create a stable cluster with n1 promoted."""
        self.sim = Links(size)
        self.sim.cluster.runs_peer_checks = False  # the guardians' peer checks read the saved CIB
        self.scheduler = Scheduler(size, scratch)
        assert self.scheduler.nodes == self.sim.names
        self.promoted_nodes = {"n1"}  # the nodes that Pacemaker considers promoted
        self.attributes: dict[tuple[str, str], str] = {}  # by node and name: those that no score depends on
        self.fencings: list[tuple[str, int]] = []  # which node, and when
        self.instances = {name: Instance(self, name) for name in self.sim.names}
        self.transitions: list[str] = []
        self.run(1_000)
        self.sim.node("n1").running.leadership.promote(self.sim.now, self.sim.now + ACTION_MS)
        self.run(3_000)
        assert self.sim.role("n1") == "primary"

    @property
    def now_s(self) -> float:
        return self.sim.now / 1000

    def score(self, node: str) -> int | None:
        return self.scheduler.score(node)

    def node_state(self, node: str) -> str:
        """Return a node's state as cibadmin prints it."""
        state = ET.fromstring(self.scheduler.node_state(node))
        for (where, name), value in self.attributes.items():
            if where == node:
                ET.SubElement(state, "nvpair", name=name, value=value)
        return ET.tostring(state, encoding="unicode")

    def fencing_history(self) -> str:
        """Return the fencing history as stonith_admin prints it."""
        history = ET.Element("history")
        for node, at_ms in self.fencings:
            when = f"2026-01-01 00:{at_ms // 60_000:02}:{at_ms // 1000 % 60:02} +00:00"
            ET.SubElement(history, "fence_event", action="reboot", target=node, status="success", completed=when)
        return ET.tostring(history, encoding="unicode")

    def run(self, ms: int) -> None:
        """Advance time for daemons and guardians, while Pacemaker does nothing."""
        sim = self.sim
        for _ in range(0, ms, ITERATION_MS):
            sim.tick(ms=ITERATION_MS)
            sim.flow()
            for instance in self.instances.values():
                self._step_instance(instance)

    def _step_instance(self, instance: Instance) -> None:
        node, reconciler = self.sim.node(instance.name), instance.reconciler
        if reconciler.daemon_alive and node.up and instance.agent_requests.replica is not node.running:
            node.crash()  # the simulated member restarted at once with an empty store; a real daemon exits
            reconciler.daemon_died("this store must not be used any more", self.now_s)
        elif reconciler.daemon_alive and node.up:
            reconciler.watchdog.on_heartbeat(self.now_s)
            instance.guardian_client.sync_with_pacemaker(
                self.sim.now, action_pending=instance.agent_requests.has_pending_action
            )
            instance.agent_requests.reply_to_finished(self.sim.now)
        instance.jobs()

    # --- Events ---

    def cut(self, *nodes: str) -> None:
        """Cut food's links to these nodes. Pacemaker can still reach them."""
        self.sim.cut = frozenset(nodes)

    def lag(self, *nodes: str) -> None:
        """Stop log entries from reaching these nodes, then write a key."""
        self.sim.lagging = frozenset(nodes)
        self.write()

    def write(self) -> None:
        primary = next(name for name in self.sim.names if self.sim.role(name) == "primary")
        self.sim.propose(primary, b"value")
        self.run(2_000)

    def kill(self, node: str) -> None:
        """Kill the daemon, and notify its guardian."""
        self.sim.node(node).crash()
        self.instances[node].reconciler.daemon_died("killed by signal 9 (SIGKILL)", self.now_s)
        self.instances[node].jobs()

    def power_off(self, node: str) -> None:
        """Power off a node. Pacemaker learns of it only after the time that Corosync and fencing need."""
        self._remove_instance(node)
        self.run(DETECTED_MS)
        self.scheduler.fail_node(node)
        self.scheduler.set_score(node, None)  # a node's transient attributes go with it
        self.promoted_nodes.discard(node)

    def power_on(self, node: str) -> None:
        self.scheduler.restore_node(node)

    def _remove_instance(self, node: str) -> None:
        self.attributes = {key: value for key, value in self.attributes.items() if key[0] != node}
        self.sim.node(node).crash()
        self.instances.pop(node, None)

    # --- What Pacemaker does ---

    def settle(self) -> list[str]:
        """Run until food and Pacemaker are both idle, and return Pacemaker's transitions as text."""
        quiet_ms, planned_state, monitored = 0, None, False
        first = len(self.transitions)
        for _ in range(ROUNDS_MAX):
            state = self.scheduler.fingerprint()
            plan = self.scheduler.plan() if state != planned_state else None
            planned_state = self.scheduler.fingerprint()
            if len(self.transitions) - first >= TRANSITIONS_MAX:
                break
            if plan and plan.steps:
                self.transitions.append(str(plan))
                for step in plan.steps:
                    self._execute(*step.split(" "))
                self.monitor({step.split(" ")[1] for step in plan.steps})  # begins at once, in the new role
                quiet_ms, monitored = 0, False
                planned_state = None  # the transition's own result may call for another one
            elif quiet_ms >= QUIET_MS and not monitored:
                self.monitor(self.instances)
                quiet_ms, monitored = 0, True
            elif quiet_ms >= QUIET_MS:
                return self.transitions[first:]
            self.run(TRANSITION_MS)
            quiet_ms += TRANSITION_MS
        raise AssertionError(f"the cluster does not become stable: {self.transitions[first:]}")

    def monitor(self, names: Iterable[str]) -> None:
        """Run the recurring monitor on each of these nodes."""
        for name in sorted(self.instances.keys() & names):
            instance = self.instances[name]
            promoted = name in self.promoted_nodes
            code = self._code(instance)
            if code != (OCF_RUNNING_PROMOTED if promoted else OCF_SUCCESS):
                self.scheduler.result(name, "monitor", INTERVALS_MS[promoted], code)

    def _code(self, instance: Instance) -> int:
        """Return the monitor's exit status. It stays "promoted" while Pacemaker moves a dead primary's role."""
        if not self.sim.node(instance.name).up:
            return OCF_RUNNING_PROMOTED if instance.reconciler.awaits_demote() else NOT_RUNNING
        return instance.agent_requests.monitor(self.sim.now)[0]

    def _execute(self, action: str, node: str) -> None:
        if action == "fence":
            self._remove_instance(node)
            self.fencings.append((node, self.sim.now))
        elif action == "start":
            self.sim.start(node)
            self.instances[node] = Instance(self, node)
            self.run(1_000)
        elif action == "stop":
            self._stop(node)
        else:
            self._change_role(action, node)

    def _stop(self, node: str) -> None:
        if node in self.instances:  # else it was fenced
            self.instances[node].reconciler.stop(self.now_s)
            self.sim.node(node).crash()
            self.instances[node].reconciler.daemon_died("", self.now_s)
            self.run(ITERATION_MS)
            self._remove_instance(node)
        self.promoted_nodes.discard(node)

    def _change_role(self, action: str, node: str) -> None:
        instance = self.instances.get(node)
        if instance is None:
            return  # stopped; Pacemaker believes that it runs
        (self.promoted_nodes.add if action == "promote" else self.promoted_nodes.discard)(node)
        if not self.sim.node(node).up:
            if action == "promote":
                self.scheduler.result(node, "promote", 0, NOT_RUNNING)
            else:
                instance.reconciler.on_demoted(self.now_s)
            return
        replies: list[bytes] = []
        instance.agent_requests.handle(
            pack({"v": 1, "action": action, "timeout_ms": ACTION_MS}), replies.append, self.sim.now
        )
        for _ in range(0, ACTION_MS, ITERATION_MS):
            if replies:
                break
            self.run(ITERATION_MS)
        code = self._exit_status(replies)
        if code:
            self.scheduler.result(node, action, 0, code)

    @staticmethod
    def _exit_status(replies: list[bytes]) -> int:
        assert replies, "the daemon must reply to an action within its timeout"
        code = unpack(replies[0], 1 << 16)["rc"]
        assert isinstance(code, int)
        return code
