"""Runs food's witness on the lab's client host, which is never partitioned. The lab needs `install=True`."""

from __future__ import annotations

from lab import layout
from lab.cluster import Lab

DIRECTORY = "/var/lib/food/witness"  # on the client host's own disk
FILE = "/etc/food/witness"  # on the nodes
LOG = "/var/log/witness.log"
PROCESS = "bin/food witness serve"


def start(lab: Lab) -> None:
    """Start the witness unless it runs, and wait until it serves."""
    if not lab.pids_of(layout.CLIENT, PROCESS):
        lab.run_client(["sh", "-c", f"setsid food witness serve {DIRECTORY} >>{LOG} 2>&1 </dev/null &"])
    lab.wait(
        lambda: not lab.run_client(["food", "witness", "list", DIRECTORY], check=False).returncode, what="a witness"
    )


def stop(lab: Lab) -> None:
    lab.signal(layout.CLIENT, PROCESS, "TERM")
    lab.wait(lambda: not lab.pids_of(layout.CLIENT, PROCESS), what="the witness's exit")


def new_file(lab: Lab, name: str) -> str:
    """Add a cluster to the witness, and return the text of its file."""
    return lab.run_client(["food", "witness", "add", DIRECTORY, name, "--address", layout.CLIENT_ADDRESS]).stdout


def install_file(lab: Lab, text: str, *nodes: str) -> None:
    """Write FILE on these nodes, or on all."""
    for node in nodes or lab.nodes:
        lab.run(
            node,
            ["sh", "-ec", f"umask 077; mkdir -p -m 0755 /etc/food; cat >{FILE}.new; mv {FILE}.new {FILE}"],
            input=text,
        )


def add_cluster(lab: Lab, name: str) -> None:
    install_file(lab, new_file(lab, name))
