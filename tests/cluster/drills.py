"""Runs `foodctl drill` on a node of the lab or on an emulated machine."""

from __future__ import annotations

import json
import subprocess
import time

from cluster.operations import WAIT_S

JOURNAL = "/etc/food/drill"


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
