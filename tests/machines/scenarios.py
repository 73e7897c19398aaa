"""Shared steps of the tests on machines: write during an event, then check the writes and the journals."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator

from cluster.operations import Cluster, Load, assert_clean
from machines.emulator import SLOWDOWN
from machines.third_host import ThirdHost
from machines.vm_lab import VmLab

from food.client.discovery import PROBE_EVERY_S

RESET = "emulator: RESET"
RESET_OR_SHUTDOWN = "emulator: (RESET|SHUTDOWN)"
FENCING = r"pacemaker-(schedulerd|controld).*(will be fenced|Requesting fencing|for fencing)"
FENCED = r"pacemaker-controld.*Peer \S+ was terminated .*: OK"
FAILED_ACTION = r"pacemaker-(schedulerd.*Unexpected result|controld.*Result of .* for food .*: (?i:error|timed out))"
PROMOTED = r"pacemaker-controld.*Result of promote operation for food .*: (?i:ok)"
PANIC = "(sleep 0.3; echo c >/proc/sysrq-trigger) >/dev/null 2>&1 &"
LINES_SHOWN = 150
DOCTOR_S = 600


class Machines(Cluster):
    lab: VmLab
    third: ThirdHost  # only in a setup that has one

    def __init__(self, lab: VmLab) -> None:
        super().__init__(lab)
        self.directory = lab.directory

    def roles(self) -> tuple[str, str]:
        """Return the primary and the other server."""
        primary = self.primary()
        return primary, "n2" if primary == "n1" else "n1"

    def node_as(self, role: str) -> tuple[str, str]:
        """Return the server with this role, "primary" or "backup", and its peer."""
        primary, backup = self.roles()
        return (primary, backup) if role == "primary" else (backup, primary)

    @contextlib.contextmanager
    def writing(self, *options: str, writers: int = 2, rate: int = 2) -> Iterator[Load]:
        """Run a load during the body. Then check that the cluster recovers, accepts writes and has lost none."""
        pace = [f"--timeout={900 * SLOWDOWN}"]  # the clients run by the host's clock
        if SLOWDOWN > 1:
            pace.append(f"--probe-every={PROBE_EVERY_S * SLOWDOWN}")
        with self.load(*pace, *options, writers=writers, readers=1, rate=rate / SLOWDOWN) as load:
            yield load
            self.wait_healthy()
            self.wait_written(load, time.monotonic())
        assert_clean(load)

    def wait_written(self, load: Load, since: float) -> float:
        """Wait for an acknowledged write that began after `since`. Return the first acknowledgement time after it."""
        self.wait(lambda: load.acknowledged(since), "an acknowledged write")
        return min(write.end for write in load.history().writes if write.outcome == "ack" and write.end > since)

    def wait_healthy(self) -> None:
        """Wait until all nodes are in sync and ready for a failover, which the next test may cause at once."""
        self.lab.wait_booted(*self.hosts)
        self.wait(lambda: len(self.on()) == len(self.hosts) and self.healthy(), "all in sync")
        self.wait(
            lambda: not self.lab.run("n1", ["foodctl", "check"], check=False).returncode, "foodctl check to report OK"
        )

    def settle(self) -> None:
        self.wait_healthy()

    def assert_doctor_silent(self, node: str) -> None:
        """Assert that the doctor misses only failover_s. It runs on one node, because it takes half a minute here."""
        done = self.lab.run(node, ["foodctl", "doctor", "--timeout=60"], check=False, timeout_s=DOCTOR_S)
        output = done.stdout + done.stderr
        names = [line.partition(":")[0] for line in output.splitlines()]
        assert (done.returncode, names) == (0, ["WARNING no-failover-s"]), output

    def assert_undisturbed(self, since: float) -> None:
        assert not self.lab.journal_matches(FENCING, since)
        assert not self.lab.journal_matches(FAILED_ACTION, since)

    def diagnostics(self) -> Iterator[str]:
        for node in self.on()[:1]:
            yield self.lab.run(node, ["crm_mon", "-A1"], check=False).stdout
        yield f"--- the end of the journals in {self.directory}"
        now = time.monotonic()
        yield from (f"{line.at - now:7.1f} s {line.node} {line.text}" for line in self.lab.lines[-LINES_SHOWN:])
