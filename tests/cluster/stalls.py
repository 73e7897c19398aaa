"""Helpers for pausing several daemons at the same moment."""

from __future__ import annotations

import contextlib
import signal
import subprocess
from collections.abc import Callable, Iterator

from cluster.operations import Cluster

SPARED = "the other nodes could not continue without it"  # in food's log


@contextlib.contextmanager
def daemon_signaller(cluster: Cluster, node: str) -> Iterator[Callable[[signal.Signals], None]]:
    """Yield a function that signals the node's daemon immediately. Entering a node is slow on a busy machine."""
    script = f"echo ready; while read number; do kill -$number {cluster.daemon(node)}; done"
    pipe = subprocess.PIPE
    with cluster.lab.popen(node, ["sh", "-c", script], stdin=pipe, stdout=pipe, text=True) as shell:
        assert shell.stdout and shell.stdout.readline() == "ready\n"
        yield lambda number: print(int(number), file=shell.stdin, flush=True)
