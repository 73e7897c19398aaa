"""Drives the cluster under test: operator commands, status queries, checked loads, and Pacemaker's log.

No test fails because of how long something took: timeouts only detect a hang.
"""

from __future__ import annotations

import contextlib
import datetime
import json
import os
import re
import string
from collections.abc import Callable, Iterator, Sequence
from functools import cache, partial
from pathlib import Path
from typing import Any, NamedTuple
from xml.etree import ElementTree

from lab import Lab, LabError, install, layout, packages
from lab.clone import RESOURCE, Operator
from support import history
from support.foodctl import Result
from support.load_process import LoadProcess as Load
from support.waiting import eventually

from food.conditions.catalog import Code
from food.shared.cluster.cluster_options import HAD_DATA_VALUE

CLONE = f"{RESOURCE}-clone"
AGENT = "/usr/lib/ocf/resource.d/food/food"
PACEMAKER_LOG = layout.PACEMAKER_LOG
FOOD_LOG = f"/var/log/food/{RESOURCE}.log"
DATA = f"/var/lib/food/{RESOURCE}"
PACEMAKER = "^(pacemakerd|/usr/lib(exec)?/pacemaker/)"  # matches all of its daemons
MONITOR_INTERVALS = "10s", "11s"  # of the promoted instance and of the others, as the agent advises
FIRST_ACKS = 10
RATE = 5  # requests per client and second; at 10, the load costs as much CPU time as the idle cluster
WAIT_S = 120.0  # Pacemaker itself may wait for an action's timeout and a cluster-delay of 60 s
REPORTED = "Simulated failure"  # Pacemaker's fixed exit reason for crm_resource --fail
THROTTLE_LINES = 2_000  # of Pacemaker's log: one or two minutes of a failover
_STAMP = re.compile(
    r"(\w{3} \d\d [\d:.]+) (\S+) pacemaker-controld .*?Requesting local execution of (\w+) operation for (\S+)"
)


class Action(NamedTuple):
    """An action that Pacemaker requested: when (wall clock, seconds), and on which node."""

    at: float
    node: str
    name: str


class Verdict(NamedTuple):
    acknowledged: int
    unknown: int
    lost: int
    duplicated: int
    stale: int
    reads: int
    problems: list[str]

    def __str__(self) -> str:
        return (
            f"acknowledged {self.acknowledged}, unknown {self.unknown}, lost {self.lost}, duplicated "
            f"{self.duplicated}, stale {self.stale} of {self.reads} reads"
        )


def check_loads(*loads: Load, revision_jumps: int = 0, other_writes: int = 0) -> Verdict:
    """Check the histories of stopped loads.

    `revision_jumps` is how often food raised its revision, and `other_writes` how often other clients wrote meanwhile.
    """
    final, histories = history.Final(), []
    for one in loads:
        recorded, rest = history.read_history(one.path)
        if rest is None:
            raise LabError(f"load {one.name} did not read the final state")
        histories.append(recorded)
        final.rows |= rest.rows
        final.span = rest.span if len(loads) == 1 else None
    merged = history.merge(histories)
    if final.span and revision_jumps:
        final.span = final.span[0] + history.skipped_revisions(merged, final, revision_jumps), final.span[1]
    if final.span:
        final.span = final.span[0] + other_writes, final.span[1]
    found = history.check(merged, final)
    wrong = found["lost"], found["duplicated"] + found["phantom"] + found["out_of_order"], found["stale_reads"]
    return Verdict(found["acknowledged"], found["unknown"], *wrong, found["reads"], found["problems"])


def pattern_of(code: Code, **values: object) -> str:
    """Return a regular expression for a condition's message, without its remedy. Omitted values match anything.

    food-state and the log hold no codes. This leaves their wording to the catalog.
    """
    parts = []
    for literal, name, _, _ in string.Formatter().parse(code.value.message):
        parts += [re.escape(literal), re.escape(str(values[name])) if name in values else ".*" * bool(name)]
    return "".join(parts)


@cache
def _install_cache() -> str:
    return install.new_cache()


@contextlib.contextmanager
def new_cluster(name: str, nodes: int, directory: Path, **options: Any) -> Iterator[Cluster]:
    """Start a lab with food installed, but without a clone. `options` are Lab's, and histories go to `directory`."""
    with Lab(f"{name}-{os.getpid()}", nodes, install=True, install_cache=_install_cache(), **options) as lab:
        cluster = Cluster(lab)
        cluster.directory = directory
        yield cluster


class Cluster(Operator):
    loads = 0
    directory: Path

    # --- Commands ---

    def foodctl(self, *words: object, node: str | None = None, code: int | None = None, **options: Any) -> Result:
        """Run foodctl on a node, and assert its exit code unless `code` is None. `options` are those of Lab.run."""
        done = self.lab.run(node or self.on()[0], ["foodctl", *map(str, words)], check=False, **options)
        result = Result(done.returncode, done.stdout, done.stderr)
        assert code is None or result.code == code, result
        return result

    def configuration(self, scope: str = "configuration") -> str:
        """Return a part of the CIB, without the record that a guardian adds some time after the first start."""
        lines = self.sh(self.on()[0], f"cibadmin --query --scope {scope}").splitlines(keepends=True)
        return "".join(line for line in lines if f'value="{HAD_DATA_VALUE}"' not in line)

    def sh(self, node: str, script: str, **options: Any) -> str:
        """Run a shell script on a node, and return its output. `options` are those of Lab.run."""
        return self.lab.run(node, ["sh", "-ec", script], **options).stdout

    def delete(self) -> None:
        """Delete the clone with its records, which would keep the next new clone from bootstrapping."""
        self.operator("pcs", "resource", "delete", self.resource, "--force")
        self.remove_records(self.resource)

    def remove_records(self, resource: str) -> None:
        for node in self.on():
            self.lab.run(node, ["rm", "-f", f"/etc/food/{resource}.place", f"/etc/food/{resource}.founded"])

    def set_property(self, name: str, value: str | None, node: str | None = None) -> None:
        """Set a cluster property, or delete it if `value` is None. This costs a tenth of `pcs property set`."""
        change = "--delete" if value is None else f"--update={value}"
        self.operator("crm_attribute", "--type=crm_config", f"--name={name}", change, node=node)

    @contextlib.contextmanager
    def with_property(self, name: str, value: str, afterwards: str | None = None) -> Iterator[None]:
        """Set a cluster property during the body."""
        self.set_property(name, value)
        try:
            yield
        finally:
            self.set_property(name, afterwards)

    @contextlib.contextmanager
    def with_meta(self, name: str, value: str) -> Iterator[None]:
        """Set a meta attribute of the clone, such as is-managed, during the body."""
        command = ["crm_resource", "--resource", self.clone, "--meta", "--force"]
        self.operator(*command, f"--set-parameter={name}", f"--parameter-value={value}")
        try:
            yield
        finally:
            self.operator(*command, f"--delete-parameter={name}")

    def set_parameters(self, **parameters: object) -> None:
        """Set parameters of the resource in one change; "" deletes one. This costs a tenth of `pcs resource update`."""
        node = self.on()[0]
        self.log(f"setting {parameters}")
        query = ["cibadmin", "--query", "--xpath", f"//primitive[@id='{self.resource}']"]
        primitive = ElementTree.fromstring(self.lab.run(node, query).stdout)
        pairs = primitive.find("instance_attributes")
        if pairs is None:
            pairs = ElementTree.SubElement(primitive, "instance_attributes", id=f"{self.resource}-instance_attributes")
        pairs[:] = [pair for pair in pairs if pair.get("name") not in parameters]
        for name, value in parameters.items():
            if value != "":
                ElementTree.SubElement(pairs, "nvpair", id=f"{pairs.get('id')}-{name}", name=name, value=str(value))
        replace = ["cibadmin", "--replace", "--scope", "resources", "--xml-pipe"]
        self.lab.run(node, replace, input=ElementTree.tostring(primitive, "unicode"))

    @contextlib.contextmanager
    def with_parameters(self, **parameters: object) -> Iterator[None]:
        """Set parameters of the resource during the body. The cluster is healthy when the body begins."""
        self.set_parameters(**parameters)
        try:
            self.settle()
            yield
        finally:
            self.set_parameters(**dict.fromkeys(parameters, ""))

    def standby(self, node: str, on: bool = True) -> None:
        change = "--update=on" if on else "--delete"
        self.operator("crm_attribute", f"--node={node}", "--lifetime=forever", "--name=standby", change)

    # --- Faults ---

    def kill(self, node: str, part: str = "daemon", signal: str = "KILL") -> int:
        """Signal the node's daemon or guardian, and return the daemon's process ID, for `wait_restarted`."""
        daemon = self.daemon(node)
        self.operator("kill", f"-{signal}", str(daemon if part == "daemon" else self.guardian(node)), node=node)
        return daemon

    def boot(self, *nodes: str) -> None:
        """Start nodes that are off as soon as they have been fenced, and wait until they are online."""
        for node in nodes:
            self.lab.wait_fenced(node)
        self.lab.start(*nodes)
        self.lab.wait_online()

    def wait_no_fencing(self) -> None:
        """Wait until no fencing is pending.

        After a fencing by hand, the controller fences the node again if it notices the loss before it gets the report.
        That would turn off a node that has booted in the meantime.
        """

        def is_done() -> bool:
            tree = self.lab.crm_mon()
            return tree is not None and tree.find("fence_history/fence_event[@status='pending']") is None

        self.wait(is_done, "the end of all fencing")

    def start_pacemaker(self, node: str) -> None:
        self.sh(node, "PCMK_logfacility=none setsid pacemakerd </dev/null >/dev/null 2>&1 &")

    # --- Loads ---

    @contextlib.contextmanager
    def load(
        self,
        *more: str,
        host: str = layout.CLIENT,
        nodes: Sequence[str] = (),
        writers: int = 4,
        readers: int = 2,
        rate: int = RATE,
        at: str = "",
    ) -> Iterator[Load]:
        """Run exactly-once writes and linearizable reads during the body, which starts after the first writes.

        If `at` is set, it is the only address that the clients are given.
        """
        Cluster.loads += 1
        name = f"load{Cluster.loads}-{os.getpid()}"  # an earlier test session may have used the other names
        path = self.directory / f"{name}.jsonl"
        addresses = [at] if at else [self.lab.address(node) for node in nodes or self.hosts]
        endpoints = ",".join(f"{address}:{self.client_port}" for address in addresses)
        options = "--writers", writers, "--readers", readers, "--rate", rate, *more
        start = partial(self.lab.popen, host, env=self.client_env(self.directory))
        with Load(path, endpoints, *options, start=start, python=packages.PYTHON) as running:
            self.wait(lambda: running.acknowledged() > FIRST_ACKS, f"{name}'s first writes")
            yield running
            running.end()

    @contextlib.contextmanager
    def unmanaged_instance(self, name: str, port: int) -> Iterator[dict[str, str]]:
        """Start a second food instance on all nodes without Pacemaker. Yield the environment for its agent."""
        env = {"OCF_RESOURCE_INSTANCE": name, "OCF_RESKEY_port": str(port), "OCF_ROOT": "/usr/lib/ocf"}
        try:
            for node in self.lab.nodes:
                self.lab.run(node, [AGENT, "start"], env=env)
            yield env
        finally:
            for node in self.lab.nodes:
                self.lab.run(node, [AGENT, "stop"], env=env)
            self.remove_records(name)

    def one_action_at_a_time(self) -> contextlib.AbstractContextManager[None]:
        """Limit Pacemaker to one action at a time, as in a cluster of two or three while any node is busy."""
        return self.with_property("batch-limit", "1")

    @contextlib.contextmanager
    def monitored_every(self, promoted: str, unpromoted: str) -> Iterator[None]:
        """Change the intervals of the clone's two monitors during the body."""

        def set_intervals(*intervals: str) -> None:
            for default, interval in zip(MONITOR_INTERVALS, intervals, strict=True):
                operation = f'<op id="{self.resource}-monitor-interval-{default}" interval="{interval}"/>'
                self.operator("cibadmin", "--modify", "--xml-text", operation)
            self.settle()

        set_intervals(promoted, unpromoted)
        try:
            yield
        finally:
            set_intervals(*MONITOR_INTERVALS)

    def rarely_monitored(self) -> contextlib.AbstractContextManager[None]:
        """Monitor the clone only every ten hours, so that Pacemaker learns of failures only from food's reports."""
        return self.monitored_every("10h", "11h")

    # --- Status ---

    def backups(self) -> list[str]:
        primary = self.primary()
        return [node for node in self.hosts if node != primary]

    def score(self, node: str) -> int | None:
        argv = ["crm_attribute", f"--promotion={self.resource}", "-N", node, "-l", "reboot", "-G", "-q"]
        text = self.lab.run(self.on()[0], argv, check=False).stdout.strip()
        return int(text) if re.fullmatch(r"-?\d+", text) else None

    def instances(self) -> dict[str, str]:
        """Return the role of every running instance, by node."""
        tree = self.lab.crm_mon()
        found = tree.iterfind(f"resources//resource[@id='{self.resource}']") if tree is not None else ()
        return {node.attrib["name"]: one.attrib["role"] for one in found for node in one.iterfind("node")}

    def shows(self, node: str, expected: str | Code, /, from_node: str | None = None, **values: object) -> bool:
        """Return whether the node's food-state has this text, or the condition with this code and these values."""
        pattern = re.escape(expected) if isinstance(expected, str) else pattern_of(expected, **values)
        return bool(re.search(pattern, self.states(from_node).get(node, "")))

    def status(self, node: str) -> dict[str, Any]:
        """Return the status that the node's daemon reports, or {} if it does not respond."""
        return next((answer for answer in self._answers(node) if answer["node"] == node), {})

    def wait_status(self, node: str) -> dict[str, Any]:
        """Wait until the node's daemon responds, and return its status. foodctl itself waits only a second."""
        return eventually(f"the status of {node}", lambda: self.status(node))

    def statuses(self) -> list[dict[str, Any]]:
        """Return the `status` of each host. One run of foodctl is enough if the first host reaches the others."""
        answers = {answer["node"]: answer for answer in self._answers(self.hosts[0])}
        return [answers.get(node) or self.status(node) for node in self.hosts]

    def _answers(self, node: str) -> list[dict[str, Any]]:
        done = self.foodctl("--id", self.resource, "--output", "json", "status", node=node)
        return [answer for answer in json.loads(done.out or "{}").get("answers", {}).values() if answer]

    def runs(self, node: str) -> bool:
        """Return whether a guardian runs on the node."""
        lock = f"/run/food/{self.resource}/guardian.lock"
        return self.lab.run(node, ["flock", "--nonblock", "--shared", lock, "true"], check=False).returncode == 1

    def runs_with(self, node: str, parameter: str) -> str:
        """Return a parameter's value on the guardian's command line, or "" if there is none."""
        script = f"read pid rest </run/food/{self.resource}/guardian.lock; cat /proc/$pid/cmdline"
        line = self.lab.run(node, ["sh", "-c", script], check=False).stdout
        return line.partition(f"\0--{parameter.replace('_', '-')}\0")[2].partition("\0")[0]

    def has_gateways(self) -> bool:
        """Return whether an etcd gateway has listened on every node since the ports were set."""
        is_saved = ["test", "-f", f"/var/lib/food/{self.resource}.gateway"]
        return not any(self.lab.run(node, is_saved, check=False).returncode for node in self.hosts)

    def pending(self) -> list[str]:
        """Return the actions that the CIB shows as pending."""
        argv = ["cibadmin", "--query", "--xpath", "//node_state[@join='member']//lrm_rsc_op[@rc-code='193']"]
        return re.findall(r'operation_key="(\w+)"', self.lab.run(self.on()[0], argv, check=False).stdout)

    def empty_store(self) -> None:
        """Remove the keys and leases that earlier tests on this cluster have left."""
        self.operator("foodctl", "del", "--all")
        for lease in self.operator("foodctl", "lease", "list").split():
            self.foodctl("lease", "revoke", lease)  # it may have just expired
        assert not self.operator("foodctl", "lease", "list")

    def assert_converged(self) -> str:
        """Wait until all nodes have the same log position, revision and state hash. Return these as text."""
        seen: list[tuple[Any, ...]] = []

        def equal() -> bool:
            statuses = self.statuses()
            seen[:] = [(s["last"], s["applied"], s["revision"], s["self"]["state_hash"]) for s in statuses if s]
            return len(seen) == len(self.hosts) and len(set(seen)) == 1

        self.wait(equal, "the same state on every node")
        text = f"every node holds: entry {seen[0][0]}, revision {seen[0][2]}, state {seen[0][3]}"
        print(text)
        return text

    def epoch(self, node: str) -> int:
        return int(self.wait_status(node)["epoch"][0])

    def reasons(self) -> list[str]:
        """Print and return the failures that crm_mon shows. Assert that each has an exit reason."""
        found = self.failures()
        for failure in found:
            self.log(f"crm_mon: {failure.operation} on {failure.node}: {failure.status}: {failure.reason}")
            assert failure.reason, f"a failure without an exit reason: {failure}"
        return [f"{failure.node}: {failure.reason}" for failure in found]

    def assert_died(self, node: str, *why: str) -> None:
        """Assert that crm_mon shows a failure on the node with one of these reasons.

        If food reported the failure itself, Pacemaker's fixed text is accepted too.
        """
        shown = [reason for reason in self.reasons() if reason.startswith(node)]
        assert any(text in reason for reason in shown for text in (*why, REPORTED)), shown

    # --- Waiting ---

    def wait(self, predicate: Callable[[], object], what: str, timeout_s: float = WAIT_S) -> None:
        self.lab.wait(predicate, timeout_s, what)

    def wait_state(self, node: str, expected: str | Code, /, from_node: str | None = None, **values: object) -> None:
        """Wait until the node's food-state shows a text or a condition: see `shows`."""
        what = f"{str(expected)!r} {values or ''} in the state of {node}"
        self.wait(lambda: self.shows(node, expected, from_node, **values), what)

    def wait_failover_ready(self) -> None:
        """Wait until food reports that it would survive the loss of any node. That comes a moment after `settle`."""

        def ready() -> bool:
            done = self.foodctl("--id", self.resource, "--output", "json", "status")  # a booting node may not answer
            return bool(json.loads(done.out or "{}").get("failover", {}).get("ready"))

        self.wait(ready, "Failover: ready")

    def wait_alone(self, node: str) -> None:
        """Wait until `node` continues alone, without its peer."""
        self.wait_state(node, "ALONE")

    def wait_primary_not(self, *nodes: str) -> str:
        """Wait until a node other than `nodes` is promoted, and return it."""

        found = ""

        def elsewhere() -> bool:
            nonlocal found
            with contextlib.suppress(LabError):
                found = self.primary()
            return found not in ("", *nodes)

        self.wait(elsewhere, f"a primary other than {', '.join(nodes)}")
        return found

    def wait_restarted(self, node: str, pid: int) -> int:
        """Wait until the node runs a daemon other than `pid`, and return its process ID."""

        def new() -> int | None:
            with contextlib.suppress(LabError):
                found = self.daemon(node)
                if found != pid and self.status(node):
                    return found
            return None

        self.wait(new, f"a restarted daemon on {node}")
        return self.daemon(node)

    def repair(self) -> None:
        """Restore a healthy cluster: heal cut links, start the nodes that are off, and clean up failures."""
        self.lab.heal()
        off = [node for node in self.lab.nodes if not self.lab.on(node)]
        if off and len(off) < len(self.lab.nodes) and self.lab.settings.fencing:
            for node in off:
                self.lab.wait_fenced(node)
        if off:
            self.lab.start(*off)
        self.lab.wait_online()
        self.settle()
        if self.failures():
            self.wait(self._clean_up, "a clean crm_mon", 3 * WAIT_S)
            self.settle()

    def _clean_up(self) -> bool:
        """Run a cleanup, and return whether no failure is left.

        Errors are ignored: crm_resource waits for a reply that a busy Pacemaker may never send.
        """
        with contextlib.suppress(LabError):
            self.lab.run(self.on()[0], ["crm_resource", "--cleanup"])
        return not self.failures()

    # --- Pacemaker's log ---

    def mark(self) -> dict[str, int]:
        """Return the current size of every node's Pacemaker log, for `actions`."""
        paths = {node: self.lab.path(node, PACEMAKER_LOG) for node in self.lab.nodes}
        return {node: path.stat().st_size if path.exists() else 0 for node, path in paths.items()}

    def actions(self, mark: dict[str, int], *names: str) -> list[Action]:
        """Return the clone's actions that Pacemaker has requested since the mark, oldest first."""
        found = []
        year = datetime.datetime.now().year
        for node, offset in mark.items():
            with self.lab.path(node, PACEMAKER_LOG).open("rb") as file:
                file.seek(offset)
                text = file.read().decode(errors="replace")
            for stamp, _, name, resource in _STAMP.findall(text):
                if resource == self.resource and name in names:
                    at = datetime.datetime.strptime(f"{year} {stamp}", "%Y %b %d %H:%M:%S.%f").timestamp()
                    found.append(Action(at, node, name))
        return sorted(found)

    def throttled(self) -> bool:
        """Return whether Pacemaker has recently throttled actions because of high load. It logs that every 30 s."""
        paths = [self.lab.path(node, PACEMAKER_LOG) for node in self.lab.nodes]
        recent = [line for path in paths for line in path.read_text(errors="replace").splitlines()[-THROTTLE_LINES:]]
        return any("High CPU load detected" in line for line in recent)


def assert_clean(*loads: Load) -> Verdict:
    """Assert that there were writes and reads, that no write was lost or duplicated, and that no read was stale."""
    verdict = check_loads(*loads)
    print(verdict)
    assert (verdict.lost, verdict.duplicated, verdict.stale) == (0, 0, 0), verdict.problems
    assert verdict.acknowledged > FIRST_ACKS
    assert verdict.reads > 0
    return verdict
