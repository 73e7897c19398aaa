"""The clone as an operator sees it: the commands to type, where it is promoted, and whether it is healthy."""

from __future__ import annotations

import html
import re
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from lab import baselines, layout
from lab.cluster import Lab
from lab.errors import LabError

RESOURCE = "food"
CLONE = f"{RESOURCE}-clone"
CLIENT_PORT = 10001
# What food-state adds to a node's own conditions, such as a failover blocker. A settled cluster may have these.
CONCLUSIONS = re.compile(
    "; (the certificate in|writes that need space|the store has reached|attention needed on|losing .+ would stop"
    "|Pacemaker could not recover|no takeover would follow).*"
)
# A failover blocker may also come before its effect. So may a node's own condition, which only its code tells apart.
BLOCKERS = re.compile("; [^;]*, so (losing|Pacemaker could not recover) .*")
OWN_CODE = re.compile(
    r"(?<!\S)(?!blocked_|certificate_|growth_refused|quota_|takeover_blocked|peers_need_attention|none)\S"
)
HARMLESS = re.compile(", (the store is )?at its quota$|; this node has found damaged data [^;]*;[^;]*$")
SETTLE_S = 120.0
CONTROLLER_LINES = 20  # of each node's log, if the cluster does not settle
LASTING_WARNING_S = 75.0  # a warning ends sooner once its cause is gone: the gateway's take longest, with 70 s
COMMAND_S = 240.0  # longer than any --wait=N, so that pcs can report what it waited for


class Failure(NamedTuple):
    """One of crm_mon's Failed Resource Actions."""

    node: str
    operation: str
    status: str  # Pacemaker's exit status text
    reason: str  # the agent's exit reason


class Operator:
    """Runs an operator's commands against one clone, and reports its state.

    `print_progress` prints the commands and their results. `resource` and `client_port` select the clone if there are
    several.
    `hosts` are the nodes that run an instance.
    """

    def __init__(
        self,
        lab: Lab,
        print_progress: Callable[[str], object] = print,
        *,
        resource: str = RESOURCE,
        client_port: int = CLIENT_PORT,
        hosts: Sequence[str] = (),
    ):
        self.lab = lab
        self.resource = resource
        self.client_port = client_port
        self.hosts = list(hosts or lab.nodes)
        self._print_progress = print_progress
        self._began = time.monotonic()

    def log(self, text: str) -> None:
        """Print a progress line with the elapsed time."""
        self._print_progress(f"{time.monotonic() - self._began:6.1f} s  {text}")

    def operator(self, *argv: str, node: str | None = None) -> str:
        """Print a command as an operator would type it, run it on a node, and return its output."""
        node = node or self.on()[0]
        self._print_progress(f"          {node}# {' '.join(argv)}")
        return self.lab.run(node, argv, timeout_s=COMMAND_S).stdout

    def on(self) -> list[str]:
        """Return the nodes that are powered on."""
        return [node for node in self.lab.nodes if self.lab.on(node)]

    @property
    def clone(self) -> str:
        return f"{self.resource}-clone"

    def create(self, *parameters: str, options: Sequence[str] = ()) -> None:
        """Create the clone as the handbook does, and wait until it is healthy.

        The clone's options go in a second command, because pcs 0.11 and 0.12 expect them in different positions.
        """
        self.log("creating the clone")
        self.operator("pcs", "resource", "create", self.resource, "ocf:food:food", *parameters, "promotable")
        if options:
            self.operator("pcs", "resource", "meta", self.clone, *options)
        self.settle()

    def client_env(self, directory: Path) -> dict[str, str]:
        """Write the client key to a file in `directory`, and return the environment for a remote client."""
        path = directory / f"client-key-{self.resource.encode().hex()}"
        path.touch(0o600)
        source_node = next(node for node in self.hosts if self.lab.on(node))
        path.write_text(self.lab.run(source_node, ["foodctl", "--id", self.resource, "client-key"]).stdout)
        return {"FOOD_KEY_FILE": str(path)}

    def primary(self) -> str:
        node = baselines.promoted_node(self.lab, self.resource)
        if node is None:
            raise LabError("no node is promoted")
        return node

    def settle(self) -> None:
        """Wait until one node is promoted, all others are in sync, and Pacemaker is idle.

        Also wait for the nodes' warnings to end, unless they last, as one about the configuration does.
        """
        shown: dict[str, str] | None = None
        shown_since = time.monotonic()

        def is_settled() -> bool:
            nonlocal shown, shown_since
            tree = self.lab.crm_mon(self.on()[0])
            warnings = self._warnings_if_in_sync(tree)
            if warnings != shown:
                shown = warnings
                shown_since = time.monotonic()
            if warnings is None or (warnings and time.monotonic() - shown_since < LASTING_WARNING_S):
                return False
            return self._idle(tree)

        try:
            self.lab.wait(is_settled, SETTLE_S, "one primary, all other nodes in sync and Pacemaker idle")
        except LabError:
            self.show()
            self._show_controllers()
            raise
        if shown:
            self.log(f"settled with lasting warnings: {shown}")

    def healthy(self) -> bool:
        """Return whether the cluster has settled, and no node warns of a condition of its own."""
        tree = self.lab.crm_mon(self.on()[0])
        return self._warnings_if_in_sync(tree) == {} and self._idle(tree)

    def idle(self) -> bool:
        return self._idle(self.lab.crm_mon())

    def _idle(self, tree: ElementTree.Element | None) -> bool:
        """Return whether the DC is idle.

        `crm_resource --wait` would sleep for two seconds before reporting that.
        """
        found = tree.find("summary/current_dc") if tree is not None else None
        dc = found.get("name") if found is not None else None
        if dc is None or not self.lab.on(dc):
            return False
        return "S_IDLE" in self.lab.run(dc, ["crmadmin", "--status", dc], check=False).stdout

    def states(self, from_node: str | None = None) -> dict[str, str]:
        """Return each node's state attribute as seen from the node `from_node`, or {} if Pacemaker does not respond."""
        return self._states(self.lab.crm_mon(from_node or self.on()[0]))

    def _states(self, tree: ElementTree.Element | None) -> dict[str, str]:
        found = {}
        for node in tree.iterfind("node_attributes/node") if tree is not None else ():
            attributes = {item.get("name"): item.get("value") or "" for item in node.iterfind("attribute")}
            found[node.get("name") or ""] = attributes.get(f"{self.resource}-state", "")
        return {node: state for node, state in found.items() if node in self.hosts}

    def _warnings_if_in_sync(self, tree: ElementTree.Element | None) -> dict[str, str] | None:
        """Return the nodes' own warnings, or None unless one node is promoted and all others are in sync."""
        states = self._states(tree)
        # Trust Pacemaker: a dead primary's attribute still says "primary" and all in sync until it restarts.
        promoted = None if tree is None else baselines.promoted_in(tree, self.resource)
        count = len(self.hosts)
        if tree is None or len(states) != count or promoted not in states:
            return None
        warnings = {}
        for node, state in states.items():
            role, sync = ("primary", f"{count} of {count} in sync") if node == promoted else ("backup", "in sync")
            codes = tree.find(f"node_attributes/node[@name='{node}']/attribute[@name='{self.resource}-problems']")
            has_own = codes is not None and OWN_CODE.search(codes.get("value", ""))
            own = CONCLUSIONS.sub("", state if has_own else BLOCKERS.sub("", state))
            found = re.fullmatch(rf"{role}, epoch \d+, {sync}(.*)", HARMLESS.sub("", own))
            if not found:
                return None
            if found[1]:
                warnings[node] = found[1].lstrip(",; ")
        return warnings

    def show(self) -> None:
        """Print crm_mon's output without the summary."""
        text = self.lab.run(self.on()[0], ["crm_mon", "-A1"]).stdout
        for line in text[text.find("Node List:") :].splitlines():
            if line.strip():
                self._print_progress(f"          | {line}")

    def _show_controllers(self) -> None:
        """Print each controller's DC, state and last log lines, which tell why Pacemaker is not idle."""
        for node in self.on():
            script = f"crm_mon -1 | grep 'Current DC'; crmadmin --status {node}; "
            # Each poll of `_idle` logs a ping, and those lines would hide all others.
            script += f"grep controld {layout.PACEMAKER_LOG} | grep -v handle_ping | tail -n {CONTROLLER_LINES}"
            for line in self.lab.run(node, ["sh", "-c", f"exec 2>&1; {script}"], check=False).stdout.splitlines():
                self._print_progress(f"          {node}| {line}")

    def failures(self) -> list[Failure]:
        tree = self.lab.crm_mon()
        return [
            # Pacemaker 2.1.5 escapes the reason twice.
            Failure(*(html.unescape(f.get(name) or "") for name in ("node", "op_key", "exitstatus", "exitreason")))
            for f in (tree.iterfind("failures/failure") if tree is not None else ())
        ]

    def fail_counts(self) -> dict[str, int]:
        """Return the resource's fail count on each node that has one."""
        tree = self.lab.crm_mon()
        return {
            node.attrib["name"]: int(history.attrib["fail-count"])
            for node in (tree.iterfind("node_history/node") if tree is not None else ())
            for history in node.iterfind(f"resource_history[@id='{self.resource}'][@fail-count]")
        }

    def daemon(self, node: str) -> int:
        """Return the daemon's PID inside the node, from its lock file."""
        return self._lock_holder_pid(node, "daemon")

    def guardian(self, node: str) -> int:
        return self._lock_holder_pid(node, "guardian")

    def _lock_holder_pid(self, node: str, part: str) -> int:
        text = self.lab.run(node, ["cat", f"/run/food/{self.resource}/{part}.lock"]).stdout
        found = re.search(r"\d+", text)
        if not found:
            raise LabError(f"{node}: the {part}'s lock file contains no PID")
        return int(found[0])
