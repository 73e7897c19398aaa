"""Runs `foodctl drill` on a node of the lab or on an emulated machine."""

from __future__ import annotations

import contextlib
import json
import subprocess
import time

from cluster.operations import PACEMAKER_LOG, WAIT_S, assert_clean
from cluster.pairs import wait_served, wrap_fence_agent

JOURNAL = "/etc/food/drill"
NO_SUCH_ATTRIBUTE = 105


def start(cluster, node, *options):
    """Start a drill, and return its process, whose output is a pipe."""
    argv = ["foodctl", "drill", "--yes", *options]
    pipes = {"stdin": subprocess.DEVNULL, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return cluster.lab.popen(node, argv, text=True, **pipes)


def wait_frozen(cluster, node, drill):
    """Wait until the drill records that the node is frozen. Return about when that began, in monotonic time."""
    said = []
    for line in drill.stdout:
        print(line, end="")
        said.append(line)
        if "freezing" in line:
            return time.monotonic()
    raise AssertionError(f"the drill exited with {drill.wait()}: {''.join(said)}")


def finish(drill, timeout_s=3 * WAIT_S):
    """Wait until the drill or its node has ended, and return the exit code and the last line of the output."""
    code = drill.wait(timeout_s)
    output = drill.stdout.read()
    print(output)
    return code, output.strip().rpartition("\n")[2]


def result(cluster, node, *options):
    """Return the exit code and the JSON fields of `foodctl drill --result`."""
    done = cluster.foodctl("drill", "--result", "--output=json", *options, node=node, timeout_s=5 * WAIT_S)
    print(done)
    return done.code, json.loads(done.out)


def findings(cluster, node):
    """Return the doctor's exit code on a node, and its findings by name."""
    done = cluster.foodctl("doctor", "--output=json", node=node)
    return done.code, {finding["name"]: finding for finding in json.loads(done.out)["findings"]}


def forget(cluster, node):
    for name in ("food-drill", "#food-drill", "food-drill-started"):
        cluster.operator("crm_attribute", f"--node={node}", "--lifetime=forever", f"--name={name}", "--delete")


def peers_of(cluster, node):
    return [other for other in cluster.hosts if other != node]


def answer_falsely(cluster, nodes, status):
    """Make the fence agent on these nodes exit with `status` without doing anything."""
    wrap_fence_agent(cluster, *nodes)
    for node in nodes:
        cluster.sh(node, f"echo {status} >/run/fence-answer")


@contextlib.contextmanager
def writing(cluster, node):
    """Run a load during the body. Then check that no write was lost, and that no node but `node` was fenced."""
    peers = peers_of(cluster, node)
    boots = {peer: cluster.lab.status()["nodes"][peer]["boots"] for peer in peers}
    mark = cluster.mark()[node]
    with cluster.load("--timeout=300", writers=2, readers=1) as load:
        yield load
        wait_served(cluster, load)
    assert_clean(load)
    after = cluster.lab.status()["nodes"]
    assert all(after[peer]["on"] and after[peer]["boots"] == boots[peer] for peer in peers)
    log = cluster.lab.path(node, PACEMAKER_LOG).read_bytes()[mark:].decode(errors="replace")
    assert not [line for line in log.splitlines() if "Requesting fencing" in line and not line.count(f"node {node}")]


def wait_stored(cluster, node):
    """Wait until food has stored the result of the node's drill, although nobody has run `foodctl drill --result`."""
    query = ["crm_attribute", f"--node={node}", "--lifetime=forever", "--name=food-drill-started", "--query"]
    cluster.wait(lambda: cluster.lab.run(node, query, check=False).returncode == NO_SUCH_ATTRIBUTE, "the stored result")
