"""Blocks an agent action or a Pacemaker CLI tool at a gate, so that a test's command is sure to overlap with it.

A gate only adds a delay. "stop.in" is before the agent runs, "stop.out" before Pacemaker hears of the result.
"""

from __future__ import annotations

from pathlib import Path

from cluster.operations import AGENT, Cluster

GATES = "/var/log/gates"
WRAPPER = f"""#!/bin/sh
what=%s
gate() {{
    [ ! -e {GATES}/$what.$1 ] || touch {GATES}/$what.$1.reached
    while [ -e {GATES}/$what.$1 ]; do sleep 0.05; done
}}
gate in
%s "$@"
code=$?
gate out
exit $code
"""
WRAP = "cp -p $0 $1 && cat >$0.new && chmod 755 $0.new && mv $0.new $0"


class Gates:
    """Gates around the agent and `tools`. Create them before the clone. A tool's gates are named after it."""

    def __init__(self, cluster: Cluster, *tools: str) -> None:
        self._cluster = cluster
        for node in cluster.lab.nodes:
            cluster.lab.path(node, GATES).mkdir()
            for path, what in ((AGENT, "$1"), *((f"/usr/sbin/{tool}", tool) for tool in tools)):
                real = f"/usr/lib/real-{Path(path).name}"
                cluster.lab.run(node, ["sh", "-c", WRAP, path, real], input=WRAPPER % (what, real))

    def close(self, node: str, gate: str) -> None:
        self._path(node, f"{gate}.reached").unlink(missing_ok=True)
        self._path(node, gate).touch()

    def wait_reached(self, node: str, gate: str) -> None:
        self._cluster.wait(self._path(node, f"{gate}.reached").exists, f"{node} at {gate}")

    def open(self, node: str, gate: str) -> None:
        self._path(node, gate).unlink()

    def open_all(self) -> None:
        for node in self._cluster.lab.nodes:
            for path in self._path(node, "").iterdir():
                path.unlink()

    def _path(self, node: str, name: str) -> Path:
        return self._cluster.lab.path(node, GATES) / name
