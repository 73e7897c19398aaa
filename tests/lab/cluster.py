"""The `Lab` class, used by tests, benchmarks and the demo.

It sends requests to the supervisor process, and enters nodes with nsenter.
"""

from __future__ import annotations

import contextlib
import json
import os
import socket
import subprocess
import sys
import time
import xml.etree.ElementTree as ElementTree
from collections.abc import Callable, Iterator, Mapping, Sequence
from pathlib import Path
from types import TracebackType
from typing import Any

from support.waiting import HANG_TIMEOUT_S, GaveUp, eventually

from lab import initial_files, layers, layout, ownership, packages
from lab.errors import LabError
from lab.host_process import HostProcess, argv_inside
from lab.initial_files import FENCE_DEVICE
from lab.layout import Settings

ONLINE_TIMEOUT_S = 120.0
# After a failed poll, sleep this multiple of its duration, because most polls start subprocesses.
POLL_SLEEP_FACTOR, POLL_SLEEP_S_MAX = 3, 0.4
POLL_SLEEP_SHARE_MIN = 0.25  # of the time waited so far: a long wait need not end promptly
PROGRESS_EVERY_S = 5.0
REQUEST_TIMEOUT_S = 120.0
DOWN_TIMEOUT_S = 30.0
LOG_LINES_SHOWN = 40
ENVIRONMENT = {"PATH": "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin", "LANG": "C.UTF-8"}


def _print_to_stderr(text: str) -> None:
    print(text, file=sys.stderr, flush=True)


class Lab:
    """A Pacemaker cluster of `nodes` nodes; as a context manager, it is always torn down on exit.

    `token_ms` is Corosync's token timeout; `properties` are cluster properties; `install` runs deploy/install for the
    nodes; `reboot` makes a fenced node come back by itself after `reboot_delay_s` (else it stays off until `start`).
    The last `spare` nodes are off at first, and Corosync does not know them: see `list_nodes`.
    `disk_mib`: /var/lib/food is a separate tmpfs of this size, so that a test can fill it.
    `links`: the number of Corosync links between the nodes, 1 or 2.
    `install_cache`: a directory through which several labs share one run of deploy/install, see `install.new_cache`.
    `print_progress` takes progress lines. All methods raise LabError, with the remedy, for what the lab itself cannot
    do.
    """

    def __init__(
        self,
        name: str = "food",
        nodes: int = 3,
        fencing: bool = True,
        token_ms: int = 1000,  # a busy machine can delay a process for half a second
        *,
        install: bool = False,
        reboot: bool = False,
        reboot_delay_s: float = 1.0,
        properties: Mapping[str, str] | None = None,
        background: bool = False,
        wait: bool = True,
        spare: int = 0,
        disk_mib: int = 0,
        links: int = 1,
        install_cache: str = "",
        print_progress: Callable[[str], None] = _print_to_stderr,
    ) -> None:
        given = dict(properties or {})
        self.settings = Settings(
            name,
            nodes,
            fencing,
            token_ms,
            install,
            reboot,
            reboot_delay_s,
            given,
            spare,
            disk_mib,
            links,
            install_cache,
        )
        self.directory = layout.BASES[0] / name
        self._background = background
        self._wait = wait
        self._print_progress = print_progress
        self._supervisor: subprocess.Popen[str] | None = None

    @classmethod
    def attach(cls, name: str = "food", print_progress: Callable[[str], None] = _print_to_stderr) -> Lab:
        """Connect to a running lab that another process started.

        The lab stops when its owner exits or `down` is called.
        """
        directory = layout.find(name)
        if directory is None or not ownership.is_live(directory):
            raise LabError(f"no lab {name} is up; start one with: deploy/lab --name {name} up")
        lab = cls(name, print_progress=print_progress)
        lab.directory = directory
        lab.settings = Settings.from_json((directory / "lab.json").read_text())
        return lab

    def __enter__(self) -> Lab:
        self.up()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        try:
            if isinstance(error, Exception):  # the logs are gone by the time that the error is reported
                with contextlib.suppress(LabError):  # the error may be that the lab has stopped
                    error.add_note("\n".join(self.diagnostics()))
        finally:
            self.down()

    def diagnostics(self) -> Iterator[str]:
        """Yield crm_mon's output and the end of every node's logs, for the report of a failed test."""
        on = [node for node in self.nodes if self.on(node)]
        yield self.run(on[0], ["crm_mon", "-A1"], check=False).stdout if on else "all nodes are off"
        for node in self.nodes:
            logs = self.path(node, "/var/log")
            for path in sorted([*logs.glob("food/*.log"), *logs.glob("corosync/*.log")]):
                yield f"--- {node}: {path}"
                yield from path.read_text(errors="replace").splitlines()[-LOG_LINES_SHOWN:]
            path = self.path(node, layout.PACEMAKER_LOG)
            lines = path.read_text(errors="replace").splitlines() if path.exists() else []
            yield f"--- {node}: {path}, without info lines"
            yield from [line for line in lines if "info:" not in line][-LOG_LINES_SHOWN:]

    @property
    def nodes(self) -> list[str]:
        return self.settings.node_names

    def address(self, node: str) -> str:
        self._require_known_host(node)
        return layout.address_of(node)

    def path(self, node: str, inside: str) -> Path:
        """Return the host path of a file in the node's /var/log, /var/lib/food, /var/lib/pacemaker, /usr or /etc.

        /usr and /etc contain only what this node has changed. Do not write there while it runs.
        """
        self._require_known_host(node)
        for top, target in {**layout.PERSISTENT, "usr": "/usr", "etc": "/etc"}.items():
            if inside == target or inside.startswith(target + "/"):
                path = self.directory / "hosts" / node / top / inside.removeprefix(target).lstrip("/")
                small = top == layout.DISK and self.settings.disk_mib
                return Path(f"/proc/{self.status()['supervisor']}/root{path}") if small else path
        raise LabError(f"{inside} is not on {node}'s persistent disk; read it with run({node!r}, ['cat', ...])")

    def up(self) -> None:
        """Start the lab; with `wait`, return when the cluster is online. On any failure nothing remains."""
        packages.require_root()
        packages.require_tools()
        self.directory = layers.choose_base() / self.settings.name
        for base in layout.BASES:
            if (base / self.settings.name).is_dir():
                ownership.remove_stale(base / self.settings.name)
        started = time.monotonic()
        try:
            self._start_supervisor()
            self._print_progress(
                f"lab {self.settings.name}: booting {len(self.nodes)} nodes ({time.monotonic() - started:.1f} s)"
            )
            if self._wait:
                self.wait_online(self.settings.membership_s + ONLINE_TIMEOUT_S)
                self._print_progress(f"lab {self.settings.name}: online ({time.monotonic() - started:.1f} s)")
            if self._background:
                self._detach()
        except BaseException:
            self._stop_supervisor()
            raise

    def down(self) -> None:
        """Tear the lab down.

        This is idempotent, and also works if the lab's owner was killed.
        """
        with contextlib.suppress(LabError):
            self._request("down")
        self._stop_supervisor()
        deadline = time.monotonic() + DOWN_TIMEOUT_S
        while ownership.is_live(self.directory) and time.monotonic() < deadline:
            time.sleep(0.02)
        if self.directory.exists():
            ownership.remove_stale(self.directory)

    def argv(self, host: str, argv: Sequence[str]) -> list[str]:
        """Return a command line that runs `argv` inside a host, for exec or for passing to another program."""
        pid = layout.read_pid(self.directory / "hosts" / host / "pid")
        if pid is None:
            self._require_known_host(host)
            raise LabError(f"{host} is off; start it with lab.start({host!r}) or: deploy/lab start {host}")
        return argv_inside(pid, list(argv))

    def run(
        self,
        node: str,
        argv: Sequence[str],
        *,
        check: bool = True,
        timeout_s: float = REQUEST_TIMEOUT_S,
        input: str | None = None,
        env: Mapping[str, str] | None = None,
    ) -> subprocess.CompletedProcess[str]:
        """Run a command inside a node, and wait for it to exit.

        Raises LabError if it exceeds `timeout_s`, or if it fails and `check` is set. The environment contains only
        PATH, LANG and `env`. The working directory is /.
        """
        pipe = subprocess.PIPE
        with self.popen(node, argv, env=env, stdin=pipe, stdout=pipe, stderr=pipe, text=True) as process:
            try:
                out, err = process.communicate(input or "", timeout_s)
            except subprocess.TimeoutExpired as error:
                process.kill()
                raise LabError(f"{node}: {' '.join(argv)}: timed out after {timeout_s:g} s") from error
            except BaseException:
                process.kill()
                raise
        if check and process.returncode != 0:
            raise LabError(f"{node}: {' '.join(argv)}: exit code {process.returncode}: {(err + out).strip()}")
        return subprocess.CompletedProcess(list(argv), process.returncode, out, err)

    def popen(
        self, node: str, argv: Sequence[str], *, env: Mapping[str, str] | None = None, **keywords: Any
    ) -> HostProcess:
        """Start a command inside a node; `keywords` are Popen's. Signals sent to the result reach the program."""
        return HostProcess(self.argv(node, argv), env={**ENVIRONMENT, **(env or {})}, **keywords)

    def run_client(self, argv: Sequence[str], **keywords: Any) -> subprocess.CompletedProcess[str]:
        """Run a command in the client host, which reaches all nodes and is never partitioned."""
        return self.run(layout.CLIENT, argv, **keywords)

    def popen_client(self, argv: Sequence[str], **keywords: Any) -> HostProcess:
        """Start a command in the client host."""
        return self.popen(layout.CLIENT, argv, **keywords)

    def pids_of(self, node: str, pattern: str) -> list[int]:
        """Return the node-local PIDs of the processes whose command line matches a regular expression."""
        found = self.run(node, ["pgrep", "-f", "--", pattern], check=False)
        return [int(pid) for pid in found.stdout.split()]

    def pid_of(self, node: str, pattern: str) -> int:
        """Return the PID of the oldest matching process, or raise LabError if there is none."""
        pids = self.pids_of(node, pattern)
        if not pids:
            raise LabError(f"{node}: no process matches {pattern!r}")
        return pids[0]

    def signal(self, node: str, pattern: str, name: str) -> None:
        """Send a signal, such as STOP, to all matching processes of a node."""
        pids = self.pids_of(node, pattern)
        if not pids:
            raise LabError(f"{node}: no process matches {pattern!r}")
        self.signal_pids(node, name, *pids)

    def signal_pids(self, node: str, name: str, *pids: int) -> None:
        """Send a signal to the given processes, and raise LabError if none received it.

        Some may exit before they are signaled: Pacemaker's daemons do when they lose a sibling.
        """
        done = self.run(node, ["kill", f"-{name}", *map(str, pids)], check=False)
        errors = done.stderr.splitlines()  # one for each process that did not get it
        only_some_exited = 0 < len(errors) < len(pids) and all("No such process" in error for error in errors)
        if done.returncode != 0 and not only_some_exited:
            raise LabError(f"{node}: {' '.join(done.args)}: {done.stderr.strip()}")

    def on(self, node: str) -> bool:
        return bool(self.status()["nodes"][node]["on"])

    def kill(self, *nodes: str) -> None:
        """Simulate a power failure of these nodes: disconnect their network, then kill all their processes."""
        self._request("kill", nodes=list(nodes))

    def start(self, *nodes: str) -> None:
        """Boot nodes that are off, without waiting for them to join (see `wait_online`).

        After `kill`, call `wait_fenced` first: the other nodes fence a lost node even if it is already booting.
        """
        self._request("start", nodes=list(nodes))

    def shut_down(self, *nodes: str, timeout_s: float = ONLINE_TIMEOUT_S) -> None:
        """Shut the nodes down cleanly (Pacemaker, then Corosync), and wait until they are off."""
        self._request("shutdown", nodes=list(nodes))
        self.wait(lambda: not any(self.on(node) for node in nodes), timeout_s, f"shutdown of {', '.join(nodes)}")
        self.kill(*nodes)

    def cut(
        self,
        node: str,
        links: str = "all",
        direction: str = "both",
        *,
        percent: int = 100,
        peers: Sequence[str] = (),
        link: int | None = None,
    ) -> None:
        """Make a node drop packets from (in) or to (out) other nodes; `links` "food" is TCP, "corosync" is UDP.

        Cuts accumulate and last until `heal`, even across reboots. `percent` drops only some packets. `peers` limits
        the cut to these nodes, and `link` to one Corosync link.
        """
        cut = {"links": links, "direction": direction, "percent": percent, "peers": list(peers), "link": link}
        self._request("cut", node=node, **cut)

    def heal(self, *nodes: str) -> None:
        """Remove all network cuts of these nodes, or of all nodes if none is given."""
        for node in nodes or self.nodes:
            self._request("heal", node=node)

    def list_nodes(self, *nodes: str) -> None:
        """Replace and reload Corosync's node list on every node, as `pcs cluster node add` and `remove` do."""
        conf = initial_files.corosync_conf(self.settings, nodes)
        powered = self._powered()
        for node in self.nodes:
            if node in powered:
                self.run(node, ["tee", layout.COROSYNC_CONF], input=conf)
            else:
                layout.write(self.path(node, layout.COROSYNC_CONF), conf)
        self.run(powered[0], ["corosync-cfgtool", "-R"])

    def rename(self, names: Mapping[str, str]) -> None:
        """Set each node's host name and its name in Corosync. All nodes must be off.

        The lab keeps addressing them as n1, n2 and so on, so the methods that read crm_mon miss a renamed node.
        """
        if powered := self._powered():
            raise LabError(f"{', '.join(powered)} must be off to be renamed")
        for node, name in names.items():
            layout.write(self.path(node, "/etc/hostname"), name + "\n")
            layout.write(
                self.path(node, layout.COROSYNC_CONF), initial_files.corosync_conf(self.settings, [*names], names)
            )

    def status(self) -> dict[str, Any]:
        """Return {"nodes": {"n1": {"on", "pid", "boots", "cuts"}}, "client": pid, "supervisor": pid}."""
        return self._request("status")

    def wait(
        self, predicate: Callable[[], object], timeout_s: float = HANG_TIMEOUT_S, what: str = "the condition"
    ) -> None:
        """Poll `predicate` until it is true, printing progress; raise LabError on timeout."""
        started = last_progress = time.monotonic()

        def poll() -> bool:
            nonlocal last_progress
            began = time.monotonic()
            if predicate():
                return True
            if began - last_progress >= PROGRESS_EVERY_S:
                last_progress = began
                self._print_progress(f"lab {self.settings.name}: waiting for {what} ({began - started:.0f} s)")
            sleep_s = max(POLL_SLEEP_FACTOR * (time.monotonic() - began), POLL_SLEEP_SHARE_MIN * (began - started))
            time.sleep(min(sleep_s, POLL_SLEEP_S_MAX))
            return False

        try:
            eventually(f"lab {self.settings.name}: waiting for {what}", poll, timeout_s)
        except GaveUp as error:
            raise LabError(str(error)) from None

    def wait_online(self, timeout_s: float = ONLINE_TIMEOUT_S) -> None:
        """Wait until every node that is on is online, in one quorate membership with a DC, and fencing is ready."""
        powered = self._powered()
        try:
            self.wait(lambda: self._is_online(powered), timeout_s, f"{', '.join(powered)} online with a DC")
        except LabError as error:
            raise LabError(f"{error}\n{self._crm_mon_text()}") from error

    def wait_fenced(self, node: str, timeout_s: float = ONLINE_TIMEOUT_S) -> None:
        """Wait until Pacemaker considers a powered-off node cleanly offline."""
        self.wait(lambda: self._is_clean_off(node), timeout_s, f"the fencing of {node}")

    def _is_clean_off(self, node: str) -> bool:
        tree = self.crm_mon()
        state = tree.find(f"nodes/node[@name='{node}']") if tree is not None else None
        return state is not None and state.get("online") == "false" and state.get("unclean") == "false"

    def crm_mon(self, node: str | None = None) -> ElementTree.Element | None:
        """Return crm_mon's XML output from `node` (default: the first powered node), or None if it is unavailable."""
        queried = node or next(iter(self._powered()), None)
        if queried is None:
            return None
        done = self.run(queried, ["crm_mon", "-1", "--output-as=xml"], check=False)
        if done.returncode != 0:
            return None
        return ElementTree.fromstring(done.stdout)

    def _is_online(self, nodes: Sequence[str]) -> bool:
        lost = [node for node in nodes if node not in self._powered()]
        if lost and not self.settings.reboot:
            raise LabError(f"lab {self.settings.name}: {', '.join(lost)} lost power, most likely through fencing")
        for queried in nodes:
            tree = self.crm_mon(queried)
            dc = tree.find("summary/current_dc") if tree is not None else None
            if tree is None or dc is None or dc.get("present") != "true" or dc.get("with_quorum") != "true":
                return False
            states = {node.get("name"): node for node in tree.findall("nodes/node")}
            for node in nodes:
                state = states.get(node)
                if state is None or state.get("online") != "true" or state.get("pending") == "true":
                    return False
            # In maintenance mode, Pacemaker does not restart a fence device that ran on a lost node.
            maintained = tree.find("summary/cluster_options[@maintenance-mode='true']") is not None
            if self.settings.fencing and queried == nodes[0] and not maintained:
                device = tree.find(f".//resource[@id='{FENCE_DEVICE}']")
                if device is not None and device.get("active") != "true":
                    return False
        return bool(nodes)

    def _powered(self) -> list[str]:
        return [node for node, state in self.status()["nodes"].items() if state["on"]]

    def _crm_mon_text(self) -> str:
        texts = (self.run(node, ["crm_mon", "-1"], check=False) for node in self._powered()[:1])
        return "\n".join((text.stdout + text.stderr).strip() for text in texts)

    def _require_known_host(self, host: str) -> None:
        if host not in (*self.nodes, layout.CLIENT):
            raise LabError(f"no node {host!r} in lab {self.settings.name}; it has {', '.join(self.nodes)}")

    def _start_supervisor(self) -> None:
        """Start the supervisor, and relay its progress until it prints `ready`.

        The supervisor tears the lab down when its standard input, a pipe from this process, is closed.
        """
        # Use a private mount namespace, because it mounts the nodes' small disks.
        private = ["unshare", "--mount"] if self.settings.disk_mib else []
        measuring = {"FOOD_BRANCH_MAP": os.environ.get("FOOD_BRANCH_MAP", "")}  # see support/branches.py
        self._supervisor = subprocess.Popen(
            [*private, sys.executable, "-m", "lab.supervisor", str(self.directory)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            start_new_session=True,
            cwd="/",
            env={**ENVIRONMENT, **measuring, "PYTHONPATH": str(layout.PACKAGE.parent), "PYTHONUNBUFFERED": "1"},
        )
        assert self._supervisor.stdin and self._supervisor.stdout
        self._supervisor.stdin.write(self.settings.to_json() + "\n")
        self._supervisor.stdin.flush()
        output: list[str] = []
        for line in self._supervisor.stdout:
            if line == "ready\n":
                break
            output.append(line.strip())
            if not line.startswith("error "):
                self._print_progress(f"lab {self.settings.name}: {line.strip()}")
        else:
            last = output[-1].removeprefix("error ") if output else "no reason given"
            raise LabError(f"lab {self.settings.name} did not start: {last}")
        self._supervisor.stdout.close()

    def _detach(self) -> None:
        """Let the lab outlive this process."""
        assert self._supervisor is not None and self._supervisor.stdin is not None
        self._supervisor.stdin.write("background\n")
        self._supervisor.stdin.close()

    def _stop_supervisor(self) -> None:
        """Close the pipe to the supervisor that this object started, if any, and wait for it to tear the lab down."""
        if self._supervisor is None:
            return
        assert self._supervisor.stdin is not None
        with contextlib.suppress(OSError):
            self._supervisor.stdin.close()
        try:
            self._supervisor.wait(DOWN_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._supervisor.kill()  # this also kills the nodes
            self._supervisor.wait()
        self._supervisor = None

    def _request(self, action: str, **arguments: Any) -> dict[str, Any]:
        with socket.socket(socket.AF_UNIX) as connection:
            connection.settimeout(REQUEST_TIMEOUT_S)
            try:
                connection.connect(str(self.directory / "supervisor.sock"))
                connection.sendall(json.dumps({"do": action, **arguments}).encode() + b"\n")
                with connection.makefile() as stream:
                    reply = stream.readline()
            except OSError as error:
                raise LabError(f"lab {self.settings.name} does not respond ({error}); is it up?") from error
        result: dict[str, Any] = json.loads(reply) if reply else {"error": "the supervisor exited before it replied"}
        if "error" in result:
            raise LabError(f"lab {self.settings.name}: {action}: {result['error']}")
        return result
