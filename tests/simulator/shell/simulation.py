"""One run of two or three nodes, whose seed determines the faults and the speed of the CLI tools.

In addition to the core's invariants, it checks that:

1. Once the faults end, writes resume without intervention, although slow tools stay slow.
2. While writes are stalled, `foodctl check` is CRITICAL within 30 s, and names a cause.
3. After "Failover: ready", the loss of a node is survived.
4. No action fails without a fault, and slow tools do not count as a fault.
5. The deletion of a dead daemon's score begins at once, whatever hangs. A stop leaves no score if the tools work.
6. Apart from its health conditions, which the check also receives, food-state contains only routine status.
"""

import re
from collections import Counter
from random import Random

from support.statuses import report

from food.client.status import Status
from food.core.messages import Append, FetchReply
from food.foodctl.health import CRITICAL, NO_PROMOTION_HINT, OK, evaluate_status
from simulator.scripted import ScriptedSimulation
from simulator.shell import cli
from simulator.shell.instance import NOTHING
from simulator.shell.pacemaker import Pacemaker

TURN_MS = 100
SLOWER_S = (0, 0, 0, 0, 1, 2.7, 4, 4, 12)  # extra time that a slow tool takes
TOLD_WITHIN_S = 30
HEALS_WITHIN_S, HEALS_WITHIN_TOOLS = 60, 20  # the bound is the seconds plus the time of this many tool calls
LARGE = 2_000
NO_CAUSE = re.compile(r"nobody is primary(; n\d: (in sync|catching up))*")
ROUTINE = re.compile(r"(\w+, epoch \d+(, in sync|, catching up|, (\d) of \3 in sync)?)?[,; ]*")


class Links(ScriptedSimulation):
    narrow = frozenset()  # nodes whose large packets are lost

    def carry(self, source, target, message, published=False):
        narrow = source.name in self.narrow and isinstance(message, Append | FetchReply)
        if not narrow or all(len(entry.data) < LARGE for entry in message.entries):
            super().carry(source, target, message, published)


class Sockets:
    """A stub of the daemon's sockets, with only what the status report needs."""

    endpoint, keys, recent_refusals, client_endpoint = "", None, (), NOTHING
    authenticator = property(lambda self: self)


class ShellSimulation:
    def __init__(self, seed):
        self.dice = dice = Random(seed)
        self.scripted = Links(dice.choice((2, 2, 3)))
        self.scripted.cluster.runs_peer_checks = False
        self.names = self.scripted.names
        for node in self.scripted.nodes:
            node.crash()
        self.slower_s = dice.choice(SLOWER_S)
        self.slow = {name for name in cli.NAMES if dice.random() < 0.5} if dice.random() < 0.4 else {*cli.NAMES}
        self.timeout_s = 30 if self.slower_s <= 4 else 120  # of promote, demote and stop
        self.tool_faults = {}  # by node and tool: "fails" or "hangs"
        self.cib = {name: cli.NodeState() for name in self.names}
        self.instances = {}
        self.pacemaker = Pacemaker(self)
        self.faults, self.harmed, self.lines = Counter(), False, []
        self._written_at = self._told_at = self.now

    @property
    def now(self):
        return self.scripted.now / 1000

    def note(self, who, text):
        self.lines.append(f"{self.now:7.1f} {who} {text}")

    def tool_s(self, name):
        return self.dice.uniform(0.01, 0.05) + (name in self.slow) * self.slower_s * self.dice.uniform(1, 1.1)

    def sleep(self, seconds):
        end = self.now + seconds
        while self.now < end:
            yield

    def run(self):
        return self.tell(self._story())

    def tell(self, story):
        for _ in story:
            self.scripted.tick(ms=TURN_MS)
            self.scripted.flow()
            for instance in list(self.instances.values()):
                instance.run_iteration()
            self.pacemaker.step()
            if self.scripted.now % 1_000 == 0:
                self._write()
        return self

    def _story(self):
        yield from self._until("the first start", self._is_whole)
        faults = self._kill, self._tools_break, self._tools_break, self._standby, self._restart, self._narrow
        for fault in self.dice.choices(faults, k=self.dice.randint(1, 3)):
            name = self.dice.choice([*self.names, self._primary() or "n1"])
            self.faults[fault.__name__.strip("_")] += 1
            self.note(name, f"FAULT {fault.__name__}")
            yield from fault(name)
            yield from self.sleep(self.dice.choice((0, 0.5, 5)))
        yield from self._until("the end of the faults", self._is_whole)
        assert self.harmed or not self.pacemaker.failures, f"failed without a fault: {self.pacemaker.failures}"
        yield from self._lose(self.dice.choice(self.names))

    def dead_primary_without_tools(self):
        yield from self._until("the first start", self._is_whole)
        primary = self._primary()
        self.tool_faults = {(primary, tool): "fails" for tool in cli.NAMES}
        yield from self._kill(primary)
        yield from self._until("the death", lambda: self.pacemaker.failures)

    def wrong_mtu(self):
        yield from self._narrow(None)

    # --- Faults ---

    def _kill(self, name):
        if name in self.instances and self.scripted.node(name).up:
            self.harmed, instance = True, self.instances[name]
            instance.kill()
            instance.act(self.now)
            assert any(tool.name == "crm_master" and "-D" in tool.argv for tool in instance.cli_runner.tools), (
                "score stays"
            )
        yield

    def _tools_break(self, name):
        """Make some CLI tools fail or hang for a while, possibly during a kill or restart."""
        self.harmed, dice = True, self.dice
        for node in dice.choice(([name], self.names)):
            self.tool_faults |= {(node, tool): dice.choice(("fails", "hangs")) for tool in dice.sample(cli.NAMES, 3)}
        yield from dice.choice((self._kill, self._kill, self._restart, lambda _: ()))(name)
        yield from self.sleep(dice.choice((2, 10, 40)))
        self.tool_faults = {}

    def _standby(self, *names):
        self.pacemaker.standby = {*names}
        yield from self._until("the stop", lambda: all(self.cib[name].role == "stopped" for name in names))
        yield from self.sleep(self.dice.uniform(0, 4))
        self.pacemaker.standby = set()

    def _restart(self, name):
        yield from self._standby(*self.names)

    def _narrow(self, _):
        """Drop the primary's large packets. With three nodes, the other two must continue without it."""
        yield from self._until("the faults before", self._is_whole)
        self.harmed, primary = True, self._primary()
        self.scripted.narrow = {primary}
        self.scripted.propose(primary, bytes(LARGE))
        if len(self.names) == 3:
            yield from self._until("another primary", lambda: self._primary() not in (None, primary) and self._writes())
        else:
            yield from self.sleep(self.dice.choice((3, 35)))
        self.scripted.narrow = frozenset()

    def _lose(self, name):
        """Power off a node and require that writes resume, sometimes also after the survivor of two restarts."""
        self.note(name, "FAULT power loss")
        self.scripted.node(name).crash()
        del self.instances[name]
        self.cib[name].lost = True
        yield from self.sleep(2)
        yield from self._until("the loss of a node", self._writes)
        if len(self.names) == 2 and self.dice.random() < 0.5:
            self.faults["survivor restarts"] += 1
            yield from self._standby(self._primary())
            yield from self.sleep(2)
            yield from self._until("the survivor's restart", self._writes)

    # --- The oracle ---

    def _until(self, what, reached):
        end = self.now + HEALS_WITHIN_S + HEALS_WITHIN_TOOLS * self.slower_s
        while self.scripted.now % 1_000 or not reached():
            assert self.now < end, f"not over after {what}: {self._check().text}"
            yield

    def _primary(self):
        return next((node.name for node in self.scripted.nodes if node.up and node.running.role == "primary"), None)

    def _status(self):
        found = {node.name: report(node.running, Sockets(), node.now) for node in self.scripted.nodes if node.up}
        return Status(self._primary(), {name: found.get(name) for name in self.names})

    def _check(self):
        return evaluate_status(self._status())

    def _writes(self):
        return self.now - self._written_at <= 1

    def _is_whole(self):
        """Return whether writes succeed, Pacemaker is idle, and the check is OK, which implies "Failover: ready"."""
        return self._writes() and self.pacemaker.idle and self._check().level == OK

    def _write(self):
        scripted = self.scripted
        if any(result.status == 0 for _, result in scripted.replies):
            self._written_at = self._told_at = self.now
        scripted.replies.clear()
        if primary := self._primary():
            scripted.propose(primary, b"small")
        self.check_food_states()
        if self.now - self._told_at > TOLD_WITHIN_S / 2:
            health = self._check()
            # A hint at Pacemaker counts as a cause only while Pacemaker is busy with another action.
            text = health.text if self.pacemaker.busy_elsewhere else health.text.removesuffix(f"; {NO_PROMOTION_HINT}")
            if health.level == CRITICAL and not NO_CAUSE.fullmatch(text):
                self._told_at = self.now
            assert self.now - self._told_at <= TOLD_WITHIN_S, f"no writes, and the check says: {health.line()}"

    def check_food_states(self):
        for instance in self.instances.values():
            if instance.node.up:
                rest = instance.daemon.state
                for trouble in instance.node.running.environment.conditions:
                    rest = rest.replace(trouble.text, "", 1)
                assert ROUTINE.fullmatch(rest), f"{instance.daemon.state!r} tells more than its troubles"

    def on_stopped(self, name):
        assert self.harmed or cli.SCORE not in self.cib[name].attributes, f"the stop left a score on {name}"
        self.cib[name].attributes.pop(cli.SCORE, None)  # the agent's stop clears what the guardian could not
        self.cib[name].attributes.pop("food-store", None)


def play(seed):
    """Run a seed and return the simulation. If it violates a rule, the error includes its log."""
    sim = ShellSimulation(seed)
    try:
        return sim.run()
    except AssertionError as error:
        slow = f"{', '.join(sorted(sim.slow))} take {sim.slower_s} s more"
        raise AssertionError("\n".join([f"seed {seed}, {slow}: {error}", *sim.lines])) from error
