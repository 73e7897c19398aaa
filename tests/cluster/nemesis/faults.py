"""Injects and ends each kind of fault. A fault that is not possible at the moment raises LabError.

`Faults` has a generator for each of plan.KINDS: it causes the fault, yields while it lasts, and ends it. Commands that
an operator has to undo (standby, a ban) have their opposite recorded in `_undo_commands` before they run. It stays
there until it has succeeded.
"""

from __future__ import annotations

import contextlib
import random
import shutil
import subprocess
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

import msgpack
from cluster.nemesis import local_writers, neighbors, plan, service, strike
from cluster.nemesis.applications import FILLER_KEY
from cluster.nemesis.limits import Limit
from cluster.nemesis.service import Limp
from cluster.operations import CLONE, DATA, PACEMAKER, RESOURCE, Cluster
from cluster.pairs import LEADS, times_logged
from lab import LabError, packages, slow_disk, witness
from support.setups import TAKEOVER_MS

from food.conditions.catalog import Code

MOVE_S_MAX = 40.0  # pcs may wait in vain while other faults last
COMMAND_S = 60.0
RESTART_WAIT_S = 40  # for each step of foodctl restart, which may also wait in vain
NODE_LIST_CHANGED = "Corosync's node list changed"  # in food's log
GATEWAY = r"food\.gateway"
JOIN_TIMEOUT_S = 10.0
AGENT_WITHIN_S = 8.0  # after the beginning of a move: its last action has begun by then
AGENT_RUNS_MS = 60.0
PACEMAKER_EXIT_S = 60.0
RECOVER_S = 150.0  # Pacemaker may wait for timeouts of its own: Limit.SEVERAL_FAULTS and Limit.PACEMAKER_FAILS
ALONE_S_MAX = 3.0  # how long one of two nodes writes alone
SELF_RECOVERY_S = 6.0  # by then, most faults have ended by themselves
CLEANUP_EVERY_S = 15.0  # a failed start bans a node until a cleanup
PROBATION_POLL_S = 2.0
LONG_PROBATION_S = 45.0  # only a probation of the greatest length lasts this long
STUCK_S = 40.0  # a node that is on but not online for this long is power-cycled, as an operator would do
PROBE_ATTRIBUTE = "soak-probe"
INFINITY = 1_000_000  # the fail count after a failed start
FALSE_SCORE = "5000"  # higher than a primary's score
DISK, FILLER, RESERVED_PART = "/var/lib/food", "/var/lib/food/filler", 8
QUOTA_MIB = 1
AS_DAEMON = ("setpriv", "--reuid=food", "--regid=food", "--clear-groups")  # root may lack CAP_SYS_RESOURCE
FILE_BYTES = "1"  # file size limit for the daemon: every write to its store fails
SLOW_SYNCS_MS = (20, 100, 200, 300, 400)  # within half of takeover_ms
CRAWLING_SYNCS_MS = (700, 1_200)  # the least and the most
ALL_DISKS = 0.4  # share of the slow syncs that hit every node
LOSS_PERCENTS, LIGHT_LOSS_PERCENT = (1, 5, 10, 20, 30), 1

Fault = Iterator[None]
Begin = Callable[[str, random.Random], Fault]


class Command(NamedTuple):
    """A command, and the only node on which it can run, if there is just one."""

    argv: tuple[str, ...]
    node: str | None = None


class Faults:
    def __init__(self, cluster: Cluster, operator_helps: bool = True):
        self.cluster = cluster
        self.lab = cluster.lab
        self.notes: list[str] = []  # text about this round for the report
        self.injected: list[tuple[str, str]] = []  # the kind and victim of each fault of this round
        self.excuses: list[Limit] = []  # one for each time that an operator has helped in this round
        self.failed_commands: list[str] = []  # of this round
        self.limp: Limp | None = None  # the latest slow disk or bad link
        self.operator_helps = operator_helps  # if the cluster does not recover by itself
        self.before_boot: Callable[[], None] = lambda: None  # called before the recovery starts a node
        self._undo_commands: list[Command] = []
        self._hold_s = 0.0  # of the fault that begins
        self._has_seen_long_probation = False
        self._may_shorten_probation = False
        self._probation_polled = 0.0
        self._probe = ""  # the value of PROBE_ATTRIBUTE in this recovery
        self._cleaned = 0.0
        self._offline_since: dict[str, float] = {}

    def begin(self, fault: plan.Fault) -> Fault:
        """Inject a fault, and return a generator whose next step ends it. Raise LabError if that is not possible."""
        rng = fault.rng()
        node = self._victim(fault.victim, rng)
        self.notes.append(f"{fault.description} on {node}")
        self.injected.append((fault.kind, node))
        self._hold_s = fault.hold_s
        begun: Fault = getattr(self, fault.kind)(node, rng)
        next(begun)
        return begun

    # --- Commands of operators ---

    def move(self, node: str, rng: random.Random) -> Fault:
        with self._moving(node, rng.choice(self._others(node))):
            yield

    def standby(self, node: str, rng: random.Random) -> Fault:
        end = Command(("pcs", "node", "unstandby", node))
        yield from self._apply_then_undo(Command(("pcs", "node", "standby", node)), end)

    def restart(self, node: str, rng: random.Random) -> Fault:
        argv = ["foodctl", "restart", "--yes", f"--timeout={RESTART_WAIT_S}"]
        with self.lab.popen(node, argv, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as foodctl:
            try:
                yield
                # It would wait in vain for a node that is off, because only the recovery boots that.
                self.cluster.wait(
                    lambda: foodctl.poll() is not None or self.cluster.on() != self.lab.nodes, "foodctl restart"
                )
            finally:
                foodctl.kill()
            errors = foodctl.communicate()[1]
        if foodctl.returncode:
            self.failed_commands.append(f"foodctl exited with {foodctl.returncode}: {errors.strip()[-200:]}")

    def node_list(self, node: str, rng: random.Random) -> Fault:
        """Add a node to Corosync's list, as `pcs cluster node add` does, and remove it before it has ever started."""
        self._list_nodes(*self.lab.nodes, f"n{len(self.lab.nodes) + 1}")
        yield
        self._list_nodes(*self.lab.nodes)

    def disable(self, node: str, rng: random.Random) -> Fault:
        begin, end = (Command(("pcs", "resource", word, CLONE)) for word in ("disable", "enable"))
        yield from self._apply_then_undo(begin, end)

    def fail(self, node: str, rng: random.Random) -> Fault:
        self._command("crm_resource", "--fail", "--resource", RESOURCE, "--node", node)
        yield

    def score(self, node: str, rng: random.Random) -> Fault:
        """Set a false score, so that Pacemaker promotes this node. No data may be lost, whoever is promoted."""
        self._command("crm_attribute", f"--promotion={RESOURCE}", "-N", node, "-l", "reboot", "-v", FALSE_SCORE)
        yield

    def maintenance(self, node: str, rng: random.Random) -> Fault:
        begin, end = (Command(("pcs", "property", "set", f"maintenance-mode={word}")) for word in ("true", ""))
        held = self._apply_then_undo(begin, end)
        next(held)
        self.lab.signal_pids(node, "KILL", self.cluster.daemon(node))
        yield
        yield from held

    def rearrange(self, node: str, rng: random.Random) -> Fault:
        arrangement = neighbors.draw_arrangement(rng, self.lab.nodes)
        self.notes.append(str(arrangement))
        self._command(*arrangement.command())
        yield

    # --- Processes ---

    def kill(self, node: str, rng: random.Random) -> Fault:
        self.lab.signal_pids(node, "KILL", self.cluster.daemon(node))
        yield

    def kill_guardian(self, node: str, rng: random.Random) -> Fault:
        self.lab.signal_pids(node, "KILL", self.cluster.guardian(node))
        yield

    def kill_both(self, node: str, rng: random.Random) -> Fault:
        self.lab.signal_pids(node, "KILL", self.cluster.guardian(node), self.cluster.daemon(node))
        yield

    def kill_agent(self, node: str, rng: random.Random) -> Fault:
        action, delay_ms = rng.choice(plan.ACTIONS), rng.uniform(0.0, AGENT_RUNS_MS)
        target = rng.choice(self._others(node))
        where = {"promote": target, "demote": node, "notify": rng.choice([node, target])}[action]
        argv = [packages.PYTHON, str(Path(strike.__file__)), action, f"{delay_ms:.1f}", str(AGENT_WITHIN_S)]
        with self.lab.popen(where, argv, stdout=subprocess.PIPE, text=True) as striker:
            assert striker.stdout
            striker.stdout.readline()
            with self._moving(node, target):
                yield
            striker.terminate()
            struck = striker.stdout.read() == "struck\n"
        self.notes.append(f"{action} on {where} {f'killed after {delay_ms:.0f} ms' if struck else 'was not caught'}")

    def stop(self, node: str, rng: random.Random) -> Fault:
        yield from self._suspend(node, self.cluster.daemon(node))

    def stop_guardian(self, node: str, rng: random.Random) -> Fault:
        yield from self._suspend(node, self.cluster.guardian(node))

    def kill_gateway(self, node: str, rng: random.Random) -> Fault:
        self.lab.signal(node, GATEWAY, "KILL")
        yield

    def stop_gateway(self, node: str, rng: random.Random) -> Fault:
        yield from self._suspend(node, self.lab.pid_of(node, GATEWAY))

    def disk_error(self, node: str, rng: random.Random) -> Fault:
        """Make the daemon's writes fail, as on a broken disk, although the file system reports free space."""
        limit = [*AS_DAEMON, "prlimit", "--pid", str(self.cluster.daemon(node))]
        self.lab.run(node, [*limit, f"--fsize={FILE_BYTES}:"])
        yield
        if self.lab.on(node):
            self.lab.run(node, [*limit, "--fsize=unlimited:"], check=False)

    def disk_full(self, node: str, rng: random.Random) -> Fault:
        """Fill the disk completely, or far enough that food refuses writes by itself."""
        found = self.lab.run(node, ["df", "--block-size=1M", "--output=avail", DISK]).stdout.split()
        left = rng.choice((0, self.lab.settings.disk_mib // RESERVED_PART // 2))
        self.notes.append(f"{left} MiB left")
        fill = f"head -c {int(found[-1]) + 1 - left}M /dev/zero > {FILLER} || true"
        yield from self._apply_then_undo(Command(("sh", "-c", fill), node), Command(("rm", "-f", FILLER), node))

    def quota_full(self, node: str, rng: random.Random) -> Fault:
        """Set a small quota, and fill it with one key."""

        def is_refused() -> bool:
            return local_writers.ask(self.lab, node, "w", local_writers.PROBE)[0] == "no_space"

        self.cluster.sh(node, f"head -c {QUOTA_MIB}M /dev/zero | tr '\\0' x | foodctl put {FILLER_KEY} -")
        self.cluster.set_parameters(quota_mib=QUOTA_MIB)
        self.cluster.wait(is_refused, "the quota to be reached")
        yield
        self.cluster.set_parameters(quota_mib="")
        self._command("foodctl", "del", FILLER_KEY, node=node)
        self.cluster.wait(lambda: not is_refused(), "the quota to be lifted")

    def restore(self, node: str, rng: random.Random) -> Fault:
        """Take the first step of `foodctl restore --replace`, and give it up later.

        A killed foodctl could have gone on to replace the keys, whose history the load's checks follow.
        """
        _, (attempt, *_) = local_writers.ask(self.lab, node, "r", ["replacement"])
        begin = msgpack.packb([0, 0, 0, "replace_begin", attempt, False, "soak", 0, 0, 1])
        if (reply := local_writers.ask(self.lab, node, "w", begin))[0]:
            raise LabError(f"the restore did not begin: {reply}")
        yield
        self._command("foodctl", "restore", "--give-up", node=node)

    # --- Pacemaker ---

    def pacemaker(self, node: str, rng: random.Random) -> Fault:
        self.lab.signal(node, "^pacemakerd", "TERM")
        yield
        self._start_pacemaker(node)

    def pacemakerd(self, node: str, rng: random.Random) -> Fault:
        self.lab.signal(node, "^pacemakerd", "KILL")
        yield
        self._start_pacemaker(node)

    def pacemaker_part(self, node: str, rng: random.Random) -> Fault:
        part = rng.choice(("attrd", "controld"))
        self.notes.append(f"it was {part}")
        self.lab.signal(node, f"pacemaker-{part}", "KILL")
        yield

    def pacemaker_all(self, node: str, rng: random.Random) -> Fault:
        self.lab.signal(node, PACEMAKER, "KILL")
        yield

    # --- Links ---

    def cut_food(self, node: str, rng: random.Random) -> Fault:
        yield from self._cut(node, rng, "food", 100)

    def cut_network(self, node: str, rng: random.Random) -> Fault:
        """Cut a node off from the network that food uses, which also has the witness. Corosync has another link."""
        self.lab.cut(node, links="witness")
        yield from self._cut(node, rng, "food", 100)

    def cut_ping(self, node: str, rng: random.Random) -> Fault:
        self.lab.cut(node, links="ping")
        yield
        self.lab.heal(node)

    def cut_corosync(self, node: str, rng: random.Random) -> Fault:
        yield from self._cut(node, rng, "corosync", 100)

    def cut_all(self, node: str, rng: random.Random) -> Fault:
        yield from self._cut(node, rng, "all", 100)

    def loss(self, node: str, rng: random.Random) -> Fault:
        yield from self._cut(node, rng, rng.choice(("food", "food", "corosync", "all")), rng.randint(5, 40))

    def witness_down(self, node: str, rng: random.Random) -> Fault:
        witness.stop(self.lab)
        yield
        witness.start(self.lab)

    # --- Slow disks and bad links ---

    def slow_syncs(self, node: str, rng: random.Random) -> Fault:
        self.limp = Limp(keeps_up=True)
        nodes = self.lab.nodes if rng.random() < ALL_DISKS else [node]
        yield from self._slow_down(nodes, sync_ms=rng.choice(SLOW_SYNCS_MS))

    def crawling_syncs(self, node: str, rng: random.Random) -> Fault:
        self.limp = Limp(keeps_up=False, may_be_killed=self._is_promoted(node))
        yield from self._slow_down([node], sync_ms=rng.randint(*CRAWLING_SYNCS_MS))

    def disk_stall(self, node: str, rng: random.Random) -> Fault:
        stall_ms = round(self._hold_s * 1000)
        self.limp = Limp(keeps_up=False, may_be_killed=stall_ms > TAKEOVER_MS and self._is_promoted(node))
        yield from self._slow_down([node], stall_ms=stall_ms)

    def all_disks_stall(self, node: str, rng: random.Random) -> Fault:
        self.limp = Limp(keeps_up=False)
        yield from self._slow_down(self.lab.nodes, stall_ms=round(self._hold_s * 1000))

    def lossy_link(self, node: str, rng: random.Random) -> Fault:
        percent = rng.choice(LOSS_PERCENTS)
        self.notes.append(f"{percent} %")
        self.limp = Limp(keeps_up=percent <= LIGHT_LOSS_PERCENT)
        yield from self._drop_on_arrival(node, rng, "food", percent)

    def large_packets(self, node: str, rng: random.Random) -> Fault:
        self.limp = Limp(keeps_up=False)
        yield from self._drop_on_arrival(node, rng, "large", 100)

    def _slow_down(self, nodes: Sequence[str], sync_ms: int = 0, stall_ms: int = 0) -> Fault:
        self.notes.append(f"{sync_ms or stall_ms} ms on {' and '.join(nodes)}")
        for node in nodes:
            slow_disk.slow_down(self.lab, node, sync_ms, stall_ms)
        yield
        slow_disk.heal(self.lab, *nodes)

    def _drop_on_arrival(self, node: str, rng: random.Random, links: str, percent: int) -> Fault:
        """Drop packets to or from a node at their receiver. A sender would get an error, as on no real network."""
        direction = rng.choice(plan.DIRECTIONS)
        self.notes.append(direction)
        receivers = {"in": [node], "out": self._others(node), "both": self.lab.nodes}[direction]
        for receiver in receivers:
            self.lab.cut(receiver, links, "in", percent=percent, peers=[] if receiver == node else [node])
        yield
        self.lab.heal(*receivers)

    # --- Power and disks ---

    def power_off(self, node: str, rng: random.Random) -> Fault:
        self.lab.kill(node)
        yield

    def power_off_two(self, node: str, rng: random.Random) -> Fault:
        self.lab.kill(node, rng.choice(self._others(node)))
        yield

    def all_off(self, node: str, rng: random.Random) -> Fault:
        self.lab.kill(*self.lab.nodes)
        self.lab.start(*self.lab.nodes)
        yield

    def disk_lost(self, node: str, rng: random.Random) -> Fault:
        """Destroy a node's data directory.

        All other nodes must be healthy, because only they hold the acknowledged writes.
        """
        self.lab.kill(node)
        self.lab.wait_fenced(node)
        shutil.rmtree(self.lab.path(node, DATA))
        self.before_boot()
        self.lab.start(node)
        yield
        if len(self.lab.nodes) == 2:
            return  # the peer continued alone, and lets the new store rejoin by itself
        self.cluster.wait_state(node, f"foodctl member replace {node}")
        self._command("foodctl", "--id", RESOURCE, "member", "replace", node)

    # --- Two nodes, one of which continues alone ---

    def fence_race(self, node: str, rng: random.Random) -> Fault:
        """Partition the two nodes. One or both are fenced, and only one may acknowledge writes meanwhile."""
        led = {one: self._times_led(one) for one in self.lab.nodes}
        self.lab.cut(node)
        self.cluster.wait(lambda: len(self.cluster.on()) < 2, "the fencing")
        time.sleep(rng.uniform(0.0, ALONE_S_MAX))
        on = self.cluster.on()
        self.notes.append(f"{self._others(on[0])[0] if on else 'both'} fenced")
        continued = [one for one in self.lab.nodes if self._times_led(one) > led[one]]
        assert len(continued) < 2, "split brain: both partitioned nodes continued alone"
        yield

    def stale_first(self, node: str, rng: random.Random) -> Fault:
        """Let `node` write alone and lose power. Its stale peer returns first, and has to wait for it."""
        stale = self._others(node)[0]
        self.lab.kill(stale)
        self.cluster.wait_alone(node)
        time.sleep(rng.uniform(0.0, ALONE_S_MAX))
        self.lab.kill(node)
        self.start_without_quorum(stale)
        self._wait_for_refusal(stale, node)
        yield

    def shut_down(self, node: str, rng: random.Random) -> Fault:
        """Shut down `node`, then its peer, and start one of them. It may lead only if it was shut down last."""
        last = self._others(node)[0]
        self.lab.shut_down(node)
        self.cluster.wait_alone(last)
        time.sleep(rng.uniform(0.0, ALONE_S_MAX))
        self.lab.shut_down(last)
        back = rng.choice((node, last))
        self.notes.append(f"{back} returns first")
        self.start_without_quorum(back)
        if back == last:
            self.cluster.wait_alone(last)
        else:
            self._wait_for_refusal(node, last)
        yield

    def dies_at_return(self, node: str, rng: random.Random) -> Fault:
        """Power-cycle the peer, and power off `node` shortly before or after the peer has rejoined."""
        returning = self._others(node)[0]
        self.lab.kill(returning)
        self.cluster.wait_alone(node)
        self.lab.wait_fenced(returning)
        starts = times_logged(self.cluster, returning, "food daemon: up: ")
        self.lab.start(returning)
        self.cluster.wait(
            lambda: times_logged(self.cluster, returning, "food daemon: up: ") > starts, f"food on {returning}"
        )
        delay_s = rng.uniform(0.0, ALONE_S_MAX)
        time.sleep(delay_s)
        self.lab.kill(node)
        self.notes.append(f"{delay_s:.1f} s after food's start on {returning}")
        yield

    def _wait_for_refusal(self, stale: str, peer: str) -> None:
        codes = Code.PEER_NOT_SEEN, Code.WITNESS_REFUSES
        self.cluster.wait(
            lambda: any(self.cluster.shows(stale, code, node=peer) for code in codes), f"{stale} to wait for {peer}"
        )

    def _times_led(self, node: str) -> int:
        """Return how often food on this node has started to acknowledge writes, after a promotion or alone."""
        return times_logged(self.cluster, node, LEADS) + times_logged(self.cluster, node, "continuing ALONE")

    def start_without_quorum(self, node: str) -> None:
        """Start one of two powered-off nodes, and tell its Pacemaker that the peer is off."""
        self.lab.start(node)
        self.cluster.wait(lambda: coordinator(self.lab.crm_mon(node)) is not None, f"Pacemaker on {node}")
        self._command("pcs", "quorum", "unblock", "--force", node=node)

    # --- Recovery ---

    def recover(self, until: Callable[[], bool] | None = None, what: str = "the cluster to be healthy") -> None:
        """Undo the remaining faults, and wait until the cluster is healthy, or until `until()` is true."""
        until = until or self.is_healthy
        self._probe = str(time.monotonic())
        self.lab.heal()
        slow_disk.heal(self.lab)
        self._offline_since.clear()
        self._may_shorten_probation = self._has_seen_long_probation  # so the first long one ends by itself
        self._cleaned = began = time.monotonic()

        def recovered() -> bool:
            with contextlib.suppress(LabError):
                return self._repair(time.monotonic() - began) and until()
            return False

        self.cluster.wait(recovered, what, RECOVER_S)

    def is_healthy(self) -> bool:
        """Return whether the cluster has recovered. Just after a fault, crm_mon may still show the time before it."""
        return self._does_corosync_deliver() and self.cluster.healthy() and service.are_all_in_sync(self.cluster)

    def _does_corosync_deliver(self) -> bool:
        """Return whether a message that was sent after the faults has reached every node.

        For seconds after a cut has ended, Corosync may still be forming a membership that gets a node fenced.
        """
        sender, *receivers = self.lab.nodes
        self.lab.run(sender, ["attrd_updater", "--private", "--name", PROBE_ATTRIBUTE, "--update", self._probe])
        query = ["attrd_updater", "--query", "--name", PROBE_ATTRIBUTE, "--node", sender]
        return all(self._probe in self.lab.run(node, query, check=False).stdout for node in receivers)

    def _repair(self, elapsed_s: float) -> bool:
        """Take the recovery steps that an operator would take now. Return whether nothing is left to do."""
        needs_operator = self.operator_helps and elapsed_s > SELF_RECOVERY_S
        on = self.cluster.on()
        off = [node for node in self.lab.nodes if node not in on]
        view = self._view(on) if off or needs_operator else None
        # If there is a quorum, a node must not start before the others have fenced it.
        fenced = named(view, online="false", unclean="false")
        # If Pacemaker fences a node that has just won the DC election, the survivor may hold no new election.
        # It then keeps showing that node as pending.
        if needs_operator and elapsed_s > STUCK_S:
            pending = [node for node in named(view, pending="true", unclean="false") if node in off]
            for node in pending:
                self._note_help(Limit.STUCK_NODE, f"{node} stayed pending: booted")
            fenced += pending
            self._fence_after_maintenance(view)
        if back := [node for node in off if not self._may_have_quorum(on) or node in fenced]:
            self.before_boot()
            self.lab.start(*back)
        if needs_operator:
            self._power_cycle_stuck_nodes(on, named(view, online="true", pending="false"))
        if off:
            return False
        for command in list(self._undo_commands):
            self._undo(command)
        if needs_operator and len(self.lab.nodes) == 2:
            self._shorten_probation(elapsed_s)
        if needs_operator and time.monotonic() - self._cleaned > CLEANUP_EVERY_S:
            self._cleaned = time.monotonic()
            for node in self.failed_starts():
                self._note_help(Limit.FAILED_START, f"a failed start on {node}: cleaned up")
                self._command("crm_resource", "--cleanup", "--resource", RESOURCE, "--node", node)
        return True

    def _fence_after_maintenance(self, view: ElementTree.Element | None) -> None:
        """Fence a node that is still waiting to fence its peer, if maintenance mode has kept that peer from acting."""
        event = None if view is None else view.find("fence_history/fence_event[@status='pending']")
        kinds = {kind for kind, _ in self.injected}
        if event is None or "maintenance" not in kinds or Limit.PEER_NOT_FENCED in self.excuses:
            return
        waiting, serving = event.attrib["origin"], event.attrib["target"]
        self._note_help(Limit.PEER_NOT_FENCED, f"{waiting} was waiting to fence {serving}: fenced by hand")
        self._command("pcs", "stonith", "fence", waiting, node=serving)

    def _shorten_probation(self, elapsed_s: float) -> None:
        """End a probation by restarting food on that node, once the run has seen the longest one.

        Relapses are so frequent here that most rounds would otherwise spend a minute on waiting. Writes continue
        during a probation, so this hides no outage.
        """
        if time.monotonic() - self._probation_polled < PROBATION_POLL_S:
            return
        self._probation_polled = time.monotonic()
        if not service.sample(self.cluster).is_on_probation:
            return
        if self._may_shorten_probation:
            (node,) = self.cluster.backups()
            self.notes.append(f"the probation of {node} ended by a restart")
            self.injected.append(("kill", node))
            self.lab.signal_pids(node, "KILL", self.cluster.daemon(node))
        elif elapsed_s > LONG_PROBATION_S:
            self._has_seen_long_probation = True

    def failed_starts(self) -> list[str]:
        """Return the nodes that Pacemaker keeps food off until a cleanup."""
        return [node for node, count in self.cluster.fail_counts().items() if count == INFINITY]

    def _note_help(self, excuse: Limit, text: str) -> None:
        self.excuses.append(excuse)
        self.notes.append(text)

    def _may_have_quorum(self, on: Sequence[str]) -> bool:
        """Return whether the running nodes may have quorum.

        One of two nodes keeps its quorum when the peer dies, but does not gain it alone after a boot.
        """
        if len(self.lab.nodes) == 2 and on:
            dc = coordinator(self.lab.crm_mon(on[0]))
            return dc is None or dc.get("with_quorum") != "false"
        return len(on) * 2 > len(self.lab.nodes)

    def _view(self, on: Sequence[str]) -> ElementTree.Element | None:
        """Return crm_mon's output from a node with quorum. Other nodes have outdated information on lost peers."""
        for node in on:
            tree = self.lab.crm_mon(node)
            dc = coordinator(tree)
            if dc is not None and dc.get("with_quorum") == "true":
                return tree
        return None

    def _power_cycle_stuck_nodes(self, on: Sequence[str], online: Sequence[str]) -> None:
        now = time.monotonic()
        for node in self.lab.nodes:
            if node not in on or node in online:
                self._offline_since.pop(node, None)
            elif now - self._offline_since.setdefault(node, now) > STUCK_S:
                self._note_help(Limit.STUCK_NODE, f"{node} stayed offline: power-cycled")
                self.injected.append(("power_off", node))
                self.lab.kill(node)
                del self._offline_since[node]

    # --- Helpers ---

    def _victim(self, role: str, rng: random.Random) -> str:
        """Return a node with this role, or any running node if the primary is unknown at the moment."""
        on = self.cluster.on()
        if not on:
            raise LabError("every node is off")
        try:
            primary = self.cluster.primary()
        except LabError:
            return rng.choice(on)
        backups = [node for node in on if node != primary]
        return primary if role == plan.PRIMARY or not backups else rng.choice(backups)

    def _is_promoted(self, node: str) -> bool:
        return self.cluster.instances().get(node) == "Promoted"

    def _others(self, node: str) -> list[str]:
        return [other for other in self.lab.nodes if other != node]

    def _command(self, *argv: str, node: str | None = None) -> None:
        self.lab.run(node or self._joined_node(), argv, timeout_s=COMMAND_S)

    def _joined_node(self) -> str:
        """Return a node whose Pacemaker has joined the cluster, preferably one with quorum.

        A node that has just booted still has its old configuration. A command succeeds there, but its change is lost.
        """
        joined: list[str] = []

        def poll() -> list[str]:
            if not (on := self.cluster.on()):
                raise LabError("every node is off, so none can run a command")
            for node in on:
                view = self.lab.crm_mon(node)
                dc = coordinator(view)
                if dc is not None and node in named(view, online="true", pending="false"):
                    joined.append(node)
                    if dc.get("with_quorum") == "true":
                        joined[:] = [node]
                        break
            return joined

        self.lab.wait(poll, JOIN_TIMEOUT_S, "a node that has joined the cluster")
        return joined[0]

    def _undo(self, command: Command) -> None:
        self._command(*command.argv, node=command.node)
        self._undo_commands.remove(command)

    def _apply_then_undo(self, begin: Command, end: Command) -> Fault:
        self._undo_commands.append(end)
        self._command(*begin.argv, node=begin.node)
        yield
        self._undo(end)

    @contextlib.contextmanager
    def _moving(self, node: str, target: str) -> Iterator[None]:
        """Move the role with pcs while the body runs. If pcs fails, clear its constraint."""
        moved, argv = CLONE, ["pcs", "resource", "move", CLONE, target, "--promoted"]
        if neighbors.is_colocated(self.cluster):
            moved, argv = neighbors.ANCHOR, neighbors.move_command(target)
        end = Command(("pcs", "resource", "clear", moved))
        self._undo_commands.append(end)
        with self.lab.popen(node, argv, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as pcs:
            try:
                yield
                with contextlib.suppress(subprocess.TimeoutExpired):
                    pcs.wait(MOVE_S_MAX)
            finally:
                pcs.kill()
            status = pcs.wait()
        if status:
            self.failed_commands.append(f"pcs exited with {status}")
            self._undo(end)
        else:
            self._undo_commands.remove(end)

    def _list_nodes(self, *listed: str) -> None:
        """Change Corosync's node list, and wait until food has noticed that on every node."""
        before = {node: times_logged(self.cluster, node, NODE_LIST_CHANGED) for node in self.lab.nodes}
        self.lab.list_nodes(*listed)
        self.cluster.wait(
            lambda: all(times_logged(self.cluster, node, NODE_LIST_CHANGED) > before[node] for node in before),
            "food to read the new node list",
        )

    def _suspend(self, node: str, pid: int) -> Fault:
        self.lab.signal_pids(node, "STOP", pid)
        yield
        if self.lab.on(node):
            self.lab.run(node, ["kill", "-CONT", str(pid)], check=False)

    def _cut(self, node: str, rng: random.Random, links: str, percent: int) -> Fault:
        direction = rng.choice(plan.DIRECTIONS)
        peers = rng.choice([[], [], [rng.choice(self._others(node))]])
        share = "" if percent == 100 else f", {percent} % of {links}'s"
        self.notes.append(f"{direction}{share}" + (f", from {peers[0]} only" if peers else ""))
        self.lab.cut(node, links=links, direction=direction, percent=percent, peers=peers)
        yield
        self.lab.heal(node)

    def _start_pacemaker(self, node: str) -> None:
        """Start Pacemaker once the old one has exited, unless the node was fenced meanwhile."""

        def has_exited() -> bool:
            return not self.lab.on(node) or not self.lab.pids_of(node, "^pacemakerd")

        self.cluster.wait(has_exited, f"Pacemaker on {node} to exit", PACEMAKER_EXIT_S)
        if self.lab.on(node):
            self.cluster.start_pacemaker(node)


def coordinator(view: ElementTree.Element | None) -> ElementTree.Element | None:
    """Return the DC of this partition from crm_mon's output, or None if there is none yet."""
    dc = view.find("summary/current_dc") if view is not None else None
    return dc if dc is not None and dc.get("present") == "true" else None


def named(view: ElementTree.Element | None, **attributes: str) -> list[str]:
    """Return the names of the nodes that crm_mon shows with these attributes."""
    nodes = view.findall("nodes/node") if view is not None else []
    return [node.get("name") or "" for node in nodes if attributes.items() <= node.attrib.items()]
