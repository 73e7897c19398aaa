"""food on one node, with the real guardian loop iteration, CLI runner and daemon requests."""

import json
from unittest.mock import patch

from food.conditions.catalog import Code
from food.daemon.control.agent_requests import AgentRequests
from food.daemon.control.guardian_client import GuardianClient
from food.guardian import cli_runner
from food.guardian.guardian import Guardian
from food.guardian.reconciler import Reconciler
from food.guardian.witness_watch import WitnessWatch
from food.pacemaker.tools import Instance as Names
from food.shared.wire.codec import pack, unpack
from simulator.shell.cli import VirtualCliProcess


class Nothing:
    """A null object for files, processes and sockets: every call does nothing, and every attribute is false."""

    def __getattr__(self, name):
        setattr(self, name, self)  # a failed lookup is slow, and each iteration has many
        return self

    def __call__(self, *args, **more):
        return 0

    def __bool__(self):
        return False


NOTHING = Nothing()


class Files(Nothing):
    moving = False  # while this file exists, the agent hides a primary's death

    def write_failover_marker(self, now):
        self.moving = True

    def remove(self, name):
        self.moving &= name != "moving"


class Runner(cli_runner.CliRunner):
    def __init__(self, sim, node, reconciler):
        super().__init__(reconciler, NOTHING)
        self._make = lambda argv, now, limit_s, lock, poller: VirtualCliProcess(sim, node, argv, now, limit_s)

    def start(self, job, now):
        with patch.object(cli_runner, "CliProcess", self._make):
            super().start(job, now)

    @property
    def processes(self):
        return [tool for _, tool in self._running]

    def reap(self, now):
        for tool in self.processes:
            if (status := tool.wait_status(now)) is not None:
                self.on_child_exit(tool.pid, status, now)


class Instance(Guardian):
    is_frozen = False  # the guardian, and not its daemon
    is_gateway_pending = False

    def __init__(self, sim, name):
        self.sim, self.node = sim, sim.scripted.node(name)
        self.instance_id, self.instance, self.external, self.stop_requested = "food", Names("food", name), False, False
        self.reconciler = Reconciler(sim.now, 1_500, self.instance)
        self.reconciler.watchdog.set_start_timeout(2 * sim.timeout_s)
        self.cli_runner = Runner(sim, name, self.reconciler)
        self.files = Files()
        self.gateway = self.bootstrap_record = self.last_good = self.start_check = self.pauses = self.signals = NOTHING
        self.reloader = self.logger = self.activity_watch = self.drill_watch = self.fencing_watch = NOTHING
        self.advance_secret_change = self.secret_change = NOTHING
        self.arguments = self.parameters = None
        self.reconcile_gateway = self.gateway_command = NOTHING
        self.crash_reporter = self.maintain_crash_reporter = self.adoption = NOTHING
        self.conditions = list
        self.witness_watch = WitnessWatch("unused", "unused")
        self.witness_watch.configure(None, may_be_incomplete=False)
        self.daemon = Daemon(self)
        self.daemon_link = self.new_daemon_link()

    def log(self, level, text):
        self.sim.note(self.node.name, text)

    def send_hello(self):
        if self.reconciler.nodes.addresses and not self.daemon_link.addresses and self.reconciler.daemon_alive:
            self.daemon_link.addresses = self.reconciler.nodes.addresses
            self.daemon.start()

    def run_iteration(self):
        now = self.sim.now
        if self.node.up:
            self.daemon.run_iteration()
        if not self.is_frozen:
            self.cli_runner.reap(now)
            self.act(now)

    def kill(self):
        self.node.crash()
        if self.reconciler.daemon_alive:
            self.begin_reporting_daemon_death("killed", self.sim.now)

    def send_action(self, action):
        """Send an action as the agent does. Return a function that returns the exit status, or None until known."""
        replies = []
        request = {"v": 1, "action": action, "timeout_ms": int(1000 * self.sim.timeout_s)}
        self.daemon.requests.handle(pack(request), replies.append, self.node.now)
        return lambda: unpack(replies[0], 1 << 16)["rc"] if replies else None


class Daemon:
    """The daemon, as its guardian sees it."""

    pid = 0

    def __init__(self, guardian):
        self._guardian, self._node = guardian, guardian.node
        self.pipe, self._inbox = Pipe(guardian), []
        self.flush = NOTHING

    def start(self):
        self._node.start()
        replica, log = self._node.running, self._guardian.log
        self.client = GuardianClient(replica, self._node.health, self.pipe, "food", log, self._node.now, external=False)
        self.requests = AgentRequests(replica, self.pipe, self.client, log)

    @property
    def summary(self):
        return self.client.summary

    def send(self, packet):
        self._inbox.append(json.loads(json.dumps(packet, default=bool)))

    def signal(self, number):
        if self._guardian.stop_requested:
            self._node.stop()
        self._guardian.kill()

    def run_iteration(self):
        now_ms = self._node.now
        packets, self._inbox = self._inbox, []
        for packet in packets:
            self.pipe.pending.discard(packet.get("done"))
            self.client.queries.on_packet(packet)
            if "survey" in packet and self._guardian.sim.has_scheduler:
                self.client.status_poller.on_result(packet["survey"], now_ms)
            if "look" in packet:
                self.client.on_peer_check(packet["look"], now_ms)
            if "unreported" in packet:
                error = Code.PACEMAKER_TOOL_FAILS(detail=packet["unreported"]) if packet["unreported"] else None
                self._node.health.cib_update_error = error
        self._guardian.reconciler.watchdog.on_heartbeat(self._guardian.sim.now)
        self.client.sync_with_pacemaker(now_ms, action_pending=self.requests.has_pending_action)
        self.requests.reply_to_finished(now_ms)


class Pipe:
    def __init__(self, guardian):
        self._guardian, self._last_request, self.pending = guardian, 0, set()

    def request(self, **fields):
        self._last_request += 1
        self.pending.add(self._last_request)
        self.send(order=self._last_request, **fields)
        return self._last_request

    def send(self, **fields):
        if not self._guardian.is_frozen:
            self._guardian.daemon_link.handle_packet(json.dumps(fields).encode(), self._guardian.sim.now)

    def is_pending(self, number):
        return number in self.pending
