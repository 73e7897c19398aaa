"""Tests mistakes that Pacemaker silently accepts: food-state names them, and the cluster survives a power loss."""

from __future__ import annotations

import pytest
from cluster.operations import RESOURCE, Cluster
from lab import LabError
from support.marks import only_long

from food.conditions.catalog import Code

pytestmark = pytest.mark.cluster

# A wrong value for each reloadable parameter.
WRONG = {
    "key_file": "/etc/food-kye",
    "plaintext": "off",
    "watchdog_ms": "2s",
    "isolation_ms": "15OO",
    "client_addresses": "n1",
    "degraded": "perhaps",
    "log_level": "loud",
}
FALLBACKS = "plaintext=no", "watchdog_ms=1500", "degraded=false", "log_level=info"  # in food-state
CONFIG = "/etc/food.toml"
BROKEN_CONFIG = "TOML"  # in food-state
PLAIN, PLAIN_PORT = "plain", 11_300


@only_long
def test_what_is_wrong_on_all_nodes_survives_their_power_loss(settled: Cluster) -> None:
    """A wrong value of each reloadable parameter, and a configuration file that was broken while food ran."""
    nodes = settled.lab.nodes

    def write_config(text: str) -> None:
        for node in nodes:
            settled.lab.run(node, ["sh", "-c", f"echo '{text}' >{CONFIG}"])

    def all_say_it() -> bool:
        states = settled.states()
        return all(text in states.get(node, "") for node in nodes for text in (BROKEN_CONFIG, *WRONG, *FALLBACKS))

    write_config("port = 9999")
    settled.operator("pcs", "resource", "update", RESOURCE, f"config={CONFIG}", "--wait=60")
    settled.settle()
    with pytest.raises(LabError, match=r"watchdog_ms.*'2s'"):
        settled.operator("pcs", "resource", "update", RESOURCE, "watchdog_ms=2s", "--agent-validation")
    settled.operator("foodctl", "put", "before", "the power loss")
    try:
        settled.operator("pcs", "resource", "update", RESOURCE, *map("=".join, WRONG.items()))
        write_config("port = 99 99")
        settled.wait(all_say_it, "every node to say what is refused")
        settled.lab.kill(*nodes)
        settled.lab.start(*nodes)
        settled.lab.wait_online()
        settled.wait(all_say_it, "every node to run again, and to say the same")
        settled.wait_primary_not()
        assert settled.operator("foodctl", "get", "before").strip() == "the power loss"
        settled.operator("foodctl", "put", "after", "it")
        assert not settled.failures()
    finally:
        correct = [f"{parameter}=" for parameter in ("config", *WRONG)]
        settled.operator("pcs", "resource", "update", RESOURCE, *correct)


@only_long
def test_command_in_food_state_fixes_a_clone_that_is_not_promotable(settled: Cluster) -> None:
    plain = Cluster(settled.lab, resource=PLAIN, client_port=PLAIN_PORT + 2)
    plain.operator("pcs", "resource", "create", PLAIN, "ocf:food:food", f"port={PLAIN_PORT}", "clone")
    try:
        plain.wait(
            lambda: sum("promotable" in state for state in plain.states().values()) == len(plain.hosts),
            "every node to say it",
        )
        state = plain.states()[plain.hosts[0]].removesuffix(f"; {Code.NO_PRIMARY()}")
        plain.operator(*state.rpartition(": ")[2].split())
        plain.settle()
        assert plain.primary() in plain.hosts
    finally:
        plain.delete()
