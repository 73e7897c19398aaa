"""`foodctl lock` through a real failover: commands end with their locks, waiters get their turn, exit codes hold."""

from __future__ import annotations

import shlex
import signal
import subprocess
from contextlib import ExitStack
from pathlib import Path

import pytest
from cluster.operations import Cluster
from cluster.pairs import other
from lab import layout
from lab.demo import broken_fencing
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S

pytestmark = pytest.mark.cluster


def resume(process: subprocess.Popen) -> None:
    """Resume nsenter, which stops when its program does, and then passes SIGCONT on."""
    subprocess.Popen.send_signal(process, signal.SIGCONT)


@only_long
def test_commands_under_locks_through_a_failover(settled_pair: Cluster, readable_path: Path) -> None:
    """Fencing fails at first, so the pause lasts until the test has seen what it needs to."""
    cluster, lab, here = settled_pair, settled_pair.lab, readable_path
    endpoints = ",".join(f"{lab.address(node)}:{cluster.client_port}" for node in cluster.hosts)
    env = cluster.client_env(here) | {"FOOD_ENDPOINTS": endpoints}
    with ExitStack() as stack:

        def lock(key: str, ttl_s: int, script: str):
            argv = ["foodctl", "lock", "--ttl", str(ttl_s), "--timeout", "5", key, "sh", "-c", f"cd {here}; {script}"]
            process = stack.enter_context(lab.popen(layout.CLIENT, argv, env=env))
            stack.callback(process.kill)
            stack.callback(resume, process)
            return process

        def family(key: str) -> str:
            """Return a script whose grandchild holds a flock, ignores SIGTERM, and has left the session."""
            stubborn = shlex.quote(f"trap '' TERM; touch {key}.begun; exec sleep 600")
            return f"(setsid flock {key} sh -c {stubborn} &); sleep 600"

        def leases() -> int:
            return len(cluster.operator("foodctl", "lease", "list").split())

        before = leases()
        cut_off, killed, stopped = (lock(key, 10, family(key)) for key in ("cut-off", "killed", "stopped"))
        finishing = lock("finishing", 600, "touch finishing.begun; until [ -e go ]; do sleep 0.1; done; exit 7")
        cluster.wait(lambda: len([*here.glob("*.begun")]) == 4, "all commands")
        waiters = [lock(key, 10, f"flock -n {key} true") for key in ("cut-off", "killed", "stopped")]
        cluster.wait(lambda: leases() == before + 7, "all waiters")

        primary = cluster.primary()
        survivor = other(cluster, primary)
        with broken_fencing(lab, survivor):
            lab.kill(primary)
            killed.kill()
            stopped.send_signal(signal.SIGSTOP)
            (here / "go").touch()
            assert finishing.wait(HANG_TIMEOUT_S) == 7
            assert cut_off.wait(HANG_TIMEOUT_S) == 6
            cluster.operator("pcs", "stonith", "confirm", primary, "--force", node=survivor)
        cluster.wait_primary_not(primary)
        assert [waiter.wait(2 * HANG_TIMEOUT_S) for waiter in waiters] == [0, 0, 0]
        resume(stopped)
        assert stopped.wait(HANG_TIMEOUT_S) == 6
    cluster.repair()
    cluster.empty_store()
