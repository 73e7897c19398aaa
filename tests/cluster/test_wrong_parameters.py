"""Tests mistakes that Pacemaker silently accepts: food-state names them, and the cluster survives a power loss."""

from __future__ import annotations

import pytest
from cluster.operations import RESOURCE, Cluster
from lab import LabError
from support.marks import only_long

pytestmark = pytest.mark.cluster

# A wrong value for each reloadable parameter, and what food-state must say then.
WRONG = {
    "key_file=/etc/food-kye": "key_file /etc/food-kye does not exist: put the same file on every node,"
    " or unset key_file; using the default key_file",
    "plaintext=off": "plaintext is 'off': must be one of no, insecure-no-keys; using plaintext=no",
    "watchdog_ms=2s": "watchdog_ms is '2s': must be a whole number from 300 to 600000 ms; write 2000;"
    " using watchdog_ms=1500",
    "isolation_ms=15OO": "isolation_ms is '15OO': must be a whole number from 300 to 600000 ms; using isolation_ms=",
    "client_addresses=n1": "separated by commas; using the default client_addresses",
    "degraded=perhaps": "degraded is 'perhaps': must be true or false; using degraded=false",
    "log_level=loud": "log_level is 'loud': must be one of debug, info, notice, warning, error; using log_level=info",
}
CONFIG = "/etc/food.toml"
BROKEN_CONFIG = "; using its last good content"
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
        return all(text in states.get(node, "") for node in nodes for text in (BROKEN_CONFIG, *WRONG.values()))

    write_config("port = 9999")
    settled.operator("pcs", "resource", "update", RESOURCE, f"config={CONFIG}", "--wait=60")
    settled.settle()
    with pytest.raises(LabError, match="watchdog_ms is '2s': must be a whole number"):
        settled.operator("pcs", "resource", "update", RESOURCE, "watchdog_ms=2s", "--agent-validation")
    settled.operator("foodctl", "put", "before", "the power loss")
    try:
        settled.operator("pcs", "resource", "update", RESOURCE, *WRONG)
        write_config("port = 99 99")
        settled.wait(all_say_it, "every node to say what is refused")
        settled.lab.kill(*nodes)
        settled.lab.start(*nodes)
        settled.lab.wait_online()
        settled.wait(all_say_it, "every node to run again, and to say the same")
        assert settled.operator("foodctl", "get", "before").strip() == "the power loss"
        settled.operator("foodctl", "put", "after", "it")
        assert not settled.failures()
    finally:
        correct = [f"{parameter.partition('=')[0]}=" for parameter in ("config", *WRONG)]
        settled.operator("pcs", "resource", "update", RESOURCE, *correct)


@only_long
def test_command_in_food_state_fixes_a_clone_that_is_not_promotable(settled: Cluster) -> None:
    plain = Cluster(settled.lab, resource=PLAIN, client_port=PLAIN_PORT + 2)
    plain.operator("pcs", "resource", "create", PLAIN, "ocf:food:food", f"port={PLAIN_PORT}", "clone")
    try:
        plain.wait(
            lambda: sum("not a promotable clone" in state for state in plain.states().values()) == len(plain.hosts),
            "every node to say it",
        )
        plain.operator(*plain.states()[plain.hosts[0]].rpartition(": ")[2].split())
        plain.settle()
    finally:
        plain.operator("pcs", "resource", "delete", PLAIN, "--force")
