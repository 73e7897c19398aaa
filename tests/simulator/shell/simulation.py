"""One run of two or three nodes, whose seed determines the faults and the speed of the CLI tools.

In addition to the core's invariants, it checks that:

1. Once the faults end, writes resume without intervention, although slow tools stay slow.
2. While writes are stalled, `foodctl check` is CRITICAL within 30 s, and names a cause.
3. After "Failover: ready", the loss of a node is survived.
4. No action fails without a fault, and slow tools do not count as a fault.
5. The deletion of a dead daemon's score begins at once, whatever hangs. A stop leaves no score if the tools work.
6. Apart from its health conditions, which the check also receives, and the conclusions from them, food-state contains
   only routine status.
7. food-health is not ok on some node once the check has not been OK for a minute, and the other way round.
"""

import re
from collections import Counter
from copy import copy
from random import Random

from support.problems import EFFECTS
from support.statuses import report

from food.client.status import Status
from food.core.raft.messages import Append, FetchReply
from food.daemon.health.health_summary import JUDGE_INTERVAL_MS
from food.daemon.health.status import health_status
from food.foodctl.health.evaluation import CRITICAL, NO_PROMOTION_HINT, OK, evaluate_status
from food.shared.health import draw_conclusions, member_reports
from simulator.scripted import ScriptedSimulation
from simulator.shell import cli
from simulator.shell.instance import NOTHING
from simulator.shell.pacemaker import Pacemaker

ITERATION_MS = 100
SLOWER_S = (0, 0, 0, 0, 1, 2.7, 4, 4, 12)  # extra time that a slow tool takes
REPORTED_WITHIN_S = 30
AGREES_WITHIN_S = 60
HEALS_WITHIN_S, HEALS_WITHIN_CLI_CALLS = 60, 20  # the bound is the seconds plus the time of this many tool calls
# A tool that hangs outlives the fault until the guardian kills it, and its timeout grows with each attempt.
KILLED_WITHIN_S, HEALS_AFTER_KILL_S = 120, 30
LARGE = 2_000
NO_CAUSE = re.compile(r"(nobody is primary|no primary answers)(; n\d: (in sync|catching up))*")
ROUTINE = re.compile(r"(\w+, epoch \d+(, in sync|, catching up|, (\d) of \3 in sync)?)?[,; ]*")
CONCLUSIONS = re.compile(r"; (attention needed on |clients are served by no).*")
SEPARATORS = re.compile(r"[;:,] ")


class Links(ScriptedSimulation):
    small_mtu = frozenset()  # nodes whose large packets are lost

    def carry(self, source, target, message, published=False):
        small_mtu = source.name in self.small_mtu and isinstance(message, Append | FetchReply)
        if not small_mtu or all(len(entry.data) < LARGE for entry in message.entries):
            super().carry(source, target, message, published)


class Sockets:
    """A stub of the daemon's sockets, with only what the status report needs."""

    endpoint, keys, recent_refusals, client_endpoint = "", None, (), NOTHING
    authenticator = property(lambda self: self)


class ShellSimulation:
    has_scheduler = False  # whether the guardians get answers from crm_mon and the scheduler

    def __init__(self, seed):
        self.rng = rng = Random(seed)
        self.scripted = self._new_cluster()
        self.scripted.cluster.runs_peer_checks = False
        self.names = self.scripted.names
        for node in self.scripted.nodes:
            node.crash()
        self.slower_s = rng.choice(SLOWER_S)
        self.slow = {name for name in cli.NAMES if rng.random() < 0.5} if rng.random() < 0.4 else {*cli.NAMES}
        self.timeout_s = 30 if self.slower_s <= 4 else 120  # of promote, demote and stop
        self.cli_faults = {}  # by node and tool: "fails" or "hangs"
        self.cib = {name: cli.NodeState() for name in self.names}
        self.instances = {}
        self.pacemaker = Pacemaker(self)
        self.faults, self.faulted, self.lines = Counter(), False, []
        self._written_at = self._reported_at = self._agreed_at = self.now

    def _new_cluster(self):
        return Links(self.rng.choice((2, 2, 3)))

    @property
    def now(self):
        return self.scripted.now / 1000

    def note(self, who, text):
        self.lines.append(f"{self.now:7.1f} {who} {text}")

    def cli_s(self, name):
        return self.rng.uniform(0.01, 0.05) + (name in self.slow) * self.slower_s * self.rng.uniform(1, 1.1)

    def sleep(self, seconds):
        end = self.now + seconds
        while self.now < end:
            yield

    def run(self):
        return self.run_script(self._random_script())

    def run_script(self, script):
        for _ in script:
            self.scripted.tick(ms=ITERATION_MS)
            self.scripted.flow()
            for instance in list(self.instances.values()):
                instance.run_iteration()
            self.pacemaker.step()
            if self.scripted.now % 1_000 == 0:
                self._write()
        return self

    def _random_script(self):
        yield from self._until("the first start", self._is_healthy)
        faults = self._kill, self._break_cli, self._break_cli, self._standby, self._restart, self._drop_large_packets
        for fault in self.rng.choices(faults, k=self.rng.randint(1, 3)):
            name = self.rng.choice([*self.names, self._primary() or "n1"])
            self.faults[fault.__name__.strip("_")] += 1
            self.note(name, f"FAULT {fault.__name__}")
            yield from fault(name)
            yield from self.sleep(self.rng.choice((0, 0.5, 5)))
        yield from self._until("the end of the faults", self._is_healthy)
        assert self.faulted or not self.pacemaker.failures, f"failed without a fault: {self.pacemaker.failures}"
        yield from self._power_off(self.rng.choice(self.names))

    def dead_primary_without_cli(self):
        yield from self._until("the first start", self._is_healthy)
        primary = self._primary()
        self.cli_faults = {(primary, tool): "fails" for tool in cli.NAMES}
        yield from self._kill(primary)
        yield from self._until("the death", lambda: self.pacemaker.failures)

    def long_hang_of_the_score_tool(self):
        """Let crm_master hang after a restart, until its timeout has grown beyond the usual time for a recovery."""
        yield from self._until("the first start", self._is_healthy)
        yield from self._restart(None)
        self.faulted = True
        self.cli_faults = {(name, "crm_master"): "hangs" for name in self.names}
        yield from self._until("the first hangs", lambda: self._remaining_hang_s() > HEALS_WITHIN_S)
        self.cli_faults = {}
        assert not self._primary(), "a node was promoted without a score"
        yield from self._until("the last hang", self._is_healthy)

    def wrong_mtu(self):
        yield from self._drop_large_packets(None)

    # --- Faults ---

    def _kill(self, name):
        if name in self.instances and self.scripted.node(name).up:
            self.faulted, instance = True, self.instances[name]
            keeps_score = instance.reconciler.must_restart_first  # no other node could be promoted without this one
            instance.kill()
            instance.act(self.now)
            is_deleting = any(tool.name == "crm_master" and "-D" in tool.argv for tool in instance.cli_runner.processes)
            assert is_deleting != keeps_score, f"the score is {'' if is_deleting else 'not '}being deleted"
        yield

    def _break_cli(self, name):
        """Make some CLI tools fail or hang for a while, possibly during a kill or restart."""
        self.faulted, rng = True, self.rng
        for node in rng.choice(([name], self.names)):
            self.cli_faults |= {(node, tool): rng.choice(("fails", "hangs")) for tool in rng.sample(cli.NAMES, 3)}
        yield from rng.choice((self._kill, self._kill, self._restart, lambda _: ()))(name)
        yield from self.sleep(rng.choice((2, 10, 40)))
        self.cli_faults = {}

    def _standby(self, *names):
        self.pacemaker.standby = {*names}
        yield from self._until("the stop", lambda: all(self.cib[name].role == "stopped" for name in names))
        yield from self.sleep(self.rng.uniform(0, 4))
        self.pacemaker.standby = set()

    def _restart(self, name):
        yield from self._standby(*self.names)

    def _drop_large_packets(self, _):
        """Drop the primary's large packets. With three nodes, the other two must continue without it."""
        yield from self._until("the faults before", self._is_healthy)
        self.faulted, primary = True, self._primary()
        self.scripted.small_mtu = {primary}
        self.scripted.propose(primary, bytes(LARGE))
        if len(self.names) == 3:
            yield from self._until("another primary", lambda: self._primary() not in (None, primary) and self._writes())
        else:
            yield from self.sleep(self.rng.choice((3, 35)))
        self.scripted.small_mtu = frozenset()

    def _power_off(self, name):
        """Power off a node and require that writes resume, sometimes also after the survivor of two restarts."""
        self.note(name, "FAULT power loss")
        self.scripted.node(name).crash()
        del self.instances[name]
        self.cib[name].lost = True
        yield from self.sleep(2)
        yield from self._until("the loss of a node", self._writes)
        if len(self.names) == 2 and self.rng.random() < 0.5:
            self.faults["survivor restarts"] += 1
            yield from self._standby(self._primary())
            yield from self.sleep(2)
            yield from self._until("the survivor's restart", self._writes)

    # --- The oracle ---

    def _until(self, what, reached):
        heals_s = max(HEALS_WITHIN_S, self._remaining_hang_s() + HEALS_AFTER_KILL_S)
        end = self.now + heals_s + HEALS_WITHIN_CLI_CALLS * self.slower_s
        while self.scripted.now % 1_000 or not reached():
            assert self.now < end, f"no recovery after {what}: {self._check().text}"
            yield

    def _remaining_hang_s(self):
        """Return the time until the guardians must have killed all tools that are hanging now."""
        tools = (tool for instance in self.instances.values() for tool in instance.cli_runner.processes)
        return min(max((tool.deadline - self.now for tool in tools if tool.is_hung), default=0), KILLED_WITHIN_S)

    def _primary(self):
        return next((node.name for node in self.scripted.nodes if node.up and node.running.role == "primary"), None)

    def _status(self):
        found = {node.name: report(node.running, Sockets(), node.now) for node in self.scripted.nodes if node.up}
        return Status(self._primary(), {name: found.get(name) for name in self.names})

    def _check(self):
        return evaluate_status(self._status())

    def _writes(self):
        return self.now - self._written_at <= 1

    def _is_healthy(self):
        """Return whether writes succeed, Pacemaker is idle, and the check is OK, which implies "Failover: ready"."""
        return self._writes() and self.pacemaker.idle and self._check().level == OK

    def _write(self):
        scripted = self.scripted
        if any(result.status == 0 for _, result in scripted.replies):
            self._written_at = self._reported_at = self.now
        scripted.replies.clear()
        if primary := self._primary():
            scripted.propose(primary, b"small")
        self.check_food_states()
        if self.now - self._agreed_at > AGREES_WITHIN_S / 6:
            self._check_food_health()
        if self.now - self._reported_at > REPORTED_WITHIN_S / 2:
            health = self._check()
            # A hint at Pacemaker counts as a cause only while Pacemaker is busy with another action.
            text = health.text if self.pacemaker.busy_elsewhere else health.text.removesuffix(f"; {NO_PROMOTION_HINT}")
            if health.level == CRITICAL and not NO_CAUSE.fullmatch(text):
                self._reported_at = self.now
            assert self.now - self._reported_at <= REPORTED_WITHIN_S, f"no writes, and the check says: {health.line()}"

    def check_food_states(self):
        for instance in self.instances.values():
            if instance.node.up:
                summary = copy(instance.daemon.summary)
                summary._judged_ms -= JUDGE_INTERVAL_MS  # its conclusions could be that much older than the status
                summary.update(instance.node.health.conditions(instance.node.now), instance.node.now)
                state = summary.text
                rest = EFFECTS.sub("", CONCLUSIONS.sub("", state))
                rest = rest[ROUTINE.match(rest).end() :]
                if rest:
                    texts = " ".join(self._reported_texts(instance.node))
                    unknown = [clause for clause in SEPARATORS.split(rest) if clause not in texts]
                    assert not unknown, f"{state!r} contains text that is not a health condition: {unknown}"

    def _reported_texts(self, node):
        """Return the conditions in a node's status, and the conclusions that the check would draw from its status."""
        status = health_status(node.replica, node.health, node.now)
        relayed = (one for conditions in status.conditions.values() for one in conditions)
        members = (report.condition for report in member_reports(status))
        conclusions = draw_conclusions(status, 0, is_primary=True)
        return [*self.names, *(one.text for one in (*relayed, *members, *conclusions))]

    def _check_food_health(self):
        levels = [instance.daemon.summary.level for instance in self.instances.values() if instance.node.up]
        health = self._check()
        if not levels or (max(levels) == OK) == (health.level == OK):
            self._agreed_at = self.now
        assert self.now - self._agreed_at <= AGREES_WITHIN_S, f"food-health is {levels}, but: {health.line()}"

    def on_stopped(self, name):
        assert self.faulted or cli.SCORE not in self.cib[name].attributes, f"the stop left a score on {name}"
        self.cib[name].set_attribute(cli.SCORE, None)  # the agent's stop clears what the guardian could not
        self.cib[name].set_attribute("food-store", None)


def play(seed):
    """Run a seed and return the simulation. If it violates a rule, the error includes its log."""
    sim = ShellSimulation(seed)
    try:
        return sim.run()
    except AssertionError as error:
        slow = f"{', '.join(sorted(sim.slow))} take {sim.slower_s} s more"
        raise AssertionError("\n".join([f"seed {seed}, {slow}: {error}", *sim.lines])) from error
