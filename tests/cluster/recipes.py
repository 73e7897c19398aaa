"""Reads the commands in deploy/recipes, so that the tests run exactly what is written there.

Also checks that the cluster is in the state that a recipe promises.
"""

from __future__ import annotations

import contextlib
import shlex
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

from cluster.operations import WAIT_S, Cluster
from lab import Lab, LabError, baselines, initial_files, layout

RECIPES = layout.REPOSITORY / "deploy" / "recipes"
DOCUMENTED_VIP = "192.0.2.100"  # the example in the recipes
VIP = f"{layout.SUBNETS[0]}.100"
DEFAULT_TOKEN_MS = initial_files.DEFAULT_TOKEN_MS  # the recipe for a short consensus refuses less
SETUPS = ("two-nodes", "quorum-device", "three-nodes")


def shell(name: str) -> list[str]:
    """Return the commands of a shell recipe, with the addresses of the lab's network."""
    lines = (RECIPES / name).read_text().replace(DOCUMENTED_VIP, VIP).splitlines()
    return [line for line in lines if line and not line.startswith("#")]


def crmsh(name: str, directory: Path) -> list[str]:
    """Return the commands at the top of a crmsh recipe. Write the file that they load, with the lab's addresses."""
    text = (RECIPES / name).read_text().replace(DOCUMENTED_VIP, VIP)
    copy = directory / name
    copy.write_text(text)
    commands = [line.removeprefix("#   ") for line in text.splitlines() if line.startswith("#   crm ")]
    return [command.replace("FILE", str(copy)) for command in commands]


def consensus_command(verb: str) -> str:
    """Return a shell command that runs two-nodes-consensus.sh on a host that does not have the file."""
    name = "two-nodes-consensus.sh"
    return shlex.join(["sh", "-c", (RECIPES / name).read_text(), name, verb])


def change_consensus(run: Callable[[str, str], object], nodes: Sequence[str], verb: str = "set") -> None:
    """Follow the steps of two-nodes-consensus.sh for `set` or `unset`. `run(node, command)` must raise on failure."""
    for node in nodes:
        run(node, consensus_command(verb))
    run(nodes[0], "corosync-cfgtool -R")
    for node in nodes:
        run(node, consensus_command("verify" if verb == "set" else "verify-unset"))


def shell_runner(lab: Lab) -> Callable[[str, str], object]:
    return lambda node, command: lab.run(node, ["sh", "-ec", command])


def create_pair(cluster: Cluster) -> None:
    """Create the clone on two nodes with the recipes for pcs, and wait until it is healthy."""
    for line in shell("food.pcs.sh") + shell("two-nodes.pcs.sh"):
        cluster.operator("sh", "-ec", line)
    cluster.settle()


def apply_recommended(lab: Lab, setup: str = "two-nodes", *, tuned: bool = True) -> None:
    """Apply all recipes that the handbook recommends for one of SETUPS, once the resource `food` exists.

    Without `tuned`, leave out the transition delay.
    """
    assert setup in SETUPS, setup
    run = shell_runner(lab)
    for name in ["two-nodes.pcs.sh"] * (setup == "two-nodes") + ["transition-delay.sh"] * tuned:
        run(lab.nodes[0], "\n".join(shell(name)))


def assert_sane(cluster: Cluster) -> None:
    done = cluster.lab.run(cluster.on()[0], ["crm_verify", "--live-check", "-V"], check=False)
    assert (done.returncode, done.stdout + done.stderr) == (0, ""), done.stdout + done.stderr


def vip_holders(cluster: Cluster) -> list[str]:
    """Return the nodes that have the virtual IP."""
    argv = ["ip", "-o", "-4", "addr", "show", "to", VIP]
    return [node for node in cluster.on() if cluster.lab.run(node, argv).stdout]


def wait_vip(cluster: Cluster) -> None:
    def there() -> bool:
        with contextlib.suppress(LabError):
            return vip_holders(cluster) == [cluster.primary()]
        return False

    cluster.wait(there, "the virtual IP on the primary's node, and nowhere else")


def wait_listening_on_vip(cluster: Cluster) -> None:
    """Wait until all nodes listen on the virtual IP.

    That can take until the next monitor: Pacemaker can lose the reload when the recipe's next command makes it replan.
    """
    argv = ["ss", "-ltnH", "src", f"{VIP}:{cluster.client_port}"]
    cluster.wait(
        lambda: all(cluster.lab.run(node, argv).stdout for node in cluster.on()),
        "every node to listen on the virtual IP",
    )


@contextlib.contextmanager
def only_the_vip(lab: Lab) -> Iterator[None]:
    """Block connections from the client host to the nodes' own addresses. A witness on that host still replies."""
    nodes = ", ".join(lab.address(node) for node in lab.nodes)
    chain = f"chain output {{ type filter hook output priority 0; ip daddr {{ {nodes} }} tcp flags == syn drop; }}"
    lab.run(layout.CLIENT, ["nft", "-f", "-"], input=f"table inet vip_only {{\n{chain}\n}}\n")
    try:
        yield
    finally:
        lab.run(layout.CLIENT, ["nft", "delete", "table", "inet", "vip_only"])


def undisturbed(cluster: Cluster) -> tuple[object, ...]:
    primary = cluster.primary()
    return primary, cluster.epoch(primary), [cluster.daemon(node) for node in cluster.lab.nodes]


def move_role(lab: Lab, resource: str, node: str) -> None:
    """Promote a clone on `node`, and leave no constraint behind. This takes seconds less than `pcs resource move`."""
    if baselines.promoted_node(lab, resource) != node:
        command = ["crm_resource", "--resource", f"{resource}-clone"]
        lab.run(node, [*command, "--move", "--promoted", "--node", node])
        lab.wait(
            lambda: baselines.promoted_node(lab, resource, node) == node, WAIT_S, f"{resource}'s promotion on {node}"
        )
        lab.run(node, [*command, "--clear"])
