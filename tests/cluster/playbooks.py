"""Run the playbooks of deploy/ansible against a lab, whose nodes have no sshd."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from pathlib import Path
from typing import NamedTuple

from lab import Lab, layout
from lab.cluster import ENVIRONMENT
from support import wheel
from support.paths import ROOT

PLAYBOOKS = ROOT / "deploy/ansible"
OLDEST = ("ansible-core==2.14.*",)  # RHEL 9 and Debian 12
NEWEST = ("ansible-core==2.19.*", "ansible-lint==26.11.0")  # pinned like ruff: other versions find other faults
NODE_PYTHON = ROOT / "tests/cluster/ansible_python.py"
CONFIGURATION = "[defaults]\ninternal_poll_interval = 0.02\n"  # the default of 1 ms keeps Ansible busy while it waits
PLAYBOOK_S = 1200.0
SUDO_PATH = "/sbin:/bin:/usr/sbin:/usr/bin"  # RHEL's, without food's commands


def programs(requirements: tuple[str, ...]) -> Path:
    """Return the bin directory of a virtual environment with these packages. It is kept for later runs."""
    venv = ROOT / ".pytest_cache" / re.sub(r"\W+", "-", " ".join(requirements)).strip("-")
    if not (venv / "complete").exists():
        wheel.environment(wheel.SYSTEM_PYTHON, venv, *requirements)
        (venv / "complete").touch()
    return venv / "bin"


class Run(NamedTuple):
    succeeded: bool
    changed: set[str]  # the nodes on which a task reported a change
    output: str


class Ansible:
    """A control machine with an inventory of the lab's nodes."""

    def __init__(self, lab: Lab, directory: Path, requirements: tuple[str, ...]) -> None:
        self._lab, self._directory, self._programs = lab, directory, programs(requirements)
        for node in lab.nodes:  # the nodes share the machine's /opt
            lab.run(node, ["mount", "-n", "-t", "tmpfs", "-o", "mode=0755", "opt", "/opt"])
        # The inventory's names differ from Pacemaker's, as they often do.
        hosts = "".join(f"{node}.example ansible_host={node}\n" for node in lab.nodes)
        layout.write(directory / "inventory", f"[food]\n{hosts}")
        layout.write(directory / "ansible.cfg", CONFIGURATION)

    def play(self, playbook: str, *options: str, unreachable: str = "", **variables: object) -> Run:
        """Run a playbook. `unreachable` is a shell condition on `$host` and the command `$2` under which ssh fails."""
        self._write_ssh(unreachable or "false")
        environment = {
            **ENVIRONMENT,
            "HOME": str(self._directory),
            "ANSIBLE_CONFIG": str(self._directory / "ansible.cfg"),
            "ANSIBLE_SSH_EXECUTABLE": str(self._directory / "ssh"),
            "ANSIBLE_SSH_ARGS": "-C",
            "ANSIBLE_SSH_TRANSFER_METHOD": "piped",
            "ANSIBLE_PIPELINING": "true",
            "ANSIBLE_REMOTE_USER": "root",
            "ANSIBLE_REMOTE_TMP": "/run/ansible",
            "ANSIBLE_PYTHON_INTERPRETER": str(NODE_PYTHON),
        }
        argv = [self._programs / "ansible-playbook", "-i", "inventory", PLAYBOOKS / playbook, *options]
        done = subprocess.run(
            [*argv, "-e", json.dumps(variables, default=str)],
            cwd=self._directory,
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=PLAYBOOK_S,
            check=False,
        )
        print(done.stdout)
        assert "PLAY RECAP" in done.stdout and "DEPRECATION" not in done.stdout
        changed = set(re.findall(r"^(\w+)\.example +: ok=\d+ +changed=[1-9]", done.stdout, re.M))
        return Run(done.returncode == 0, changed, done.stdout)

    def _write_ssh(self, unreachable: str) -> None:
        """Write a fake ssh that can enter only the lab's nodes."""
        shell = ["env", "-i", f"PATH={SUDO_PATH}", "LANG=C.UTF-8", "HOME=/run", "sh", "-c"]
        lines = ["#!/bin/sh", "shift $(($# - 2))", "host=$1", f"if {unreachable}; then exit 255; fi", "case $host in"]
        lines += [f'{node}) exec {shlex.join(self._lab.argv(node, shell))} "$2" ;;' for node in self._lab.nodes]
        layout.write(self._directory / "ssh", "\n".join([*lines, "esac", "exit 255", ""]), 0o755)
