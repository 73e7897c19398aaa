"""Invalid parameters and misconfigured clones with a real agent, guardian and daemon: food runs and reports them.

tests/cluster/test_wrong_parameters.py does the same on a real cluster. tests/faults/test_bad_parameters.py covers what
a start refuses.
"""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from support.agent_node import RECURRING, parameters
from support.fake_cli import write_secret
from support.marks import only_long
from support.real_node import ADDRESS, RealNode
from support.waiting import HOUR_S, eventually

from food.conditions.catalog import Code


@pytest.fixture
def node(real: RealNode) -> RealNode:
    real.set_constants({"startup.start_check.EVERY_S": 0.3})
    return real


def state(node: RealNode) -> str:
    return node.cli.attribute("food-state")


def wait_for(node: RealNode, code: Code, *words: str) -> None:
    """Wait until the node has a warning with this code that contains all `words`, and food-state shows it."""

    def is_shown() -> bool:
        return any(text in state(node) and all(word in text for word in words) for text in node.conditions(code))

    eventually(f"{code} with {words}", lambda: all(word in state(node) for word in words) and is_shown())


def copy_of_secret(node: RealNode) -> Path:
    return Path(f"{node.data_dir}.secret-in-use")


def lose_power(node: RealNode) -> None:
    node.close()
    (node.cli.directory / "attribute.food-state").unlink()


@only_long
def test_food_state_after_an_update_matches_the_state_after_the_next_start(node: RealNode) -> None:
    secret = write_secret(node.directory / "second", bytes(range(100, 164)))
    good = parameters(
        key_file=str(secret),
        watchdog_ms="2000",
        isolation_ms="3000",
        client_addresses="127.0.3.9",
        degraded="true",
        log_level="debug",
    )
    wrong = parameters(
        key_file="/nowhere/key",
        watchdog_ms="2s",
        isolation_ms="15OO",
        client_addresses="n1",
        degraded="perhaps",
        log_level="loud",
        plaintext="yes",
    )
    used = {name.removeprefix("OCF_RESKEY_"): value for name, value in good.items()} | {"plaintext": "no"}
    expected = [(wrong[f"OCF_RESKEY_{name}"], f"{name}={value}") for name, value in used.items()]
    expected[0] = "/nowhere/key", f"the secret that was read from {secret}"
    node.up(**good)
    kept = Path(f"{node.data_dir}.parameters")
    eventually("the good values are on the disk", lambda: kept.exists() and copy_of_secret(node).exists())
    assert (kept.stat().st_uid, kept.stat().st_mode & 0o777) == (os.geteuid(), 0o600)
    assert node("reload-agent", **wrong) == 0
    for words in expected:
        wait_for(node, Code.SETTING_REPLACED, *words)
    lose_power(node)
    node.up(**wrong)
    for words in expected:
        wait_for(node, Code.SETTING_REPLACED, *words)
    logged = "".join(line for line in node.log.splitlines() if "food guardian: " in line)
    assert all(logged.count(f"using {setting}") == 2 for _, setting in expected), "at the reload and at the start"
    assert node("reload-agent", **good) == 0
    eventually("nothing is wrong any more", lambda: state(node).endswith("1 of 1 in sync"))


@only_long
def test_the_first_monitor_replaces_a_reload_that_never_came(node: RealNode) -> None:
    node.up(**parameters(log_level="info"))
    assert node("monitor", **RECURRING, **parameters(log_level="loud")) == 8
    wait_for(node, Code.SETTING_REPLACED, "loud")


@only_long
def test_a_first_start_with_a_wrong_value_uses_the_default(node: RealNode) -> None:
    wrong = parameters(watchdog_ms="2s", isolation_ms="--5")  # which must not be taken for an option
    node.up(**wrong)
    wait_for(node, Code.SETTING_REPLACED, "'2s'", "watchdog_ms=1500")
    wait_for(node, Code.SETTING_REPLACED, "'--5'", "isolation_ms=1500")
    assert node("monitor", **RECURRING) == 8, "neither needs a restart to be corrected"


def test_plaintext_is_never_reenabled_automatically(node: RealNode) -> None:
    """A misspelt `plaintext` turns encryption on, at the update as at the next start."""
    secret = node.environment.pop("OCF_RESKEY_key_file")
    node.up(**parameters(plaintext="insecure-no-keys"))
    assert node.report()["self"]["keys"].startswith("PLAINTEXT")
    wrong = parameters(plaintext="insecure", key_file=secret)
    assert node("reload-agent", **wrong) == 0
    eventually("keys", lambda: node.report()["self"]["keys"].startswith("keys "))
    wait_for(node, Code.SETTING_REPLACED, "plaintext=no")
    lose_power(node)
    node.up(**wrong)
    assert node.report()["self"]["keys"].startswith("keys ")


@only_long
def test_a_configuration_file_that_breaks_is_noticed_and_the_next_start_survives_it(node: RealNode) -> None:
    config = node.directory / "food.toml"
    port = node.environment.pop("OCF_RESKEY_port")
    config.write_text(f"port = {port}\n")
    named = parameters(config=str(config))
    node.up(**named)
    config.write_text(f"port = {port}O\n")
    wait_for(node, Code.SETTING_REPLACED, "TOML")
    lose_power(node)
    node.up(**named)
    assert node.report()["members"][0]["endpoint"] == f"{ADDRESS}:{int(port) + 2}"
    wait_for(node, Code.SETTING_REPLACED, "TOML")
    config.write_text(f"port = {port}\n")
    eventually("nothing is wrong any more", lambda: state(node).endswith("1 of 1 in sync"))


def test_a_secret_that_is_lost_is_noticed_before_the_next_start(node: RealNode) -> None:
    node.up()
    eventually("the copy", copy_of_secret(node).exists)
    Path(node.environment["OCF_RESKEY_key_file"]).unlink()
    wait_for(node, Code.SETTING_REPLACED, node.environment["OCF_RESKEY_key_file"])
    copy_of_secret(node).unlink()
    wait_for(node, Code.START_WOULD_FAIL, node.environment["OCF_RESKEY_key_file"])


@only_long
def test_food_warns_at_once_if_it_could_not_restart(node: RealNode) -> None:
    """Its only key file and the copy are gone, so nothing can replace the wrong one."""
    node.set_constants({"startup.start_check.EVERY_S": HOUR_S})
    node.up()
    eventually("the copy", copy_of_secret(node).exists)
    copy_of_secret(node).unlink()
    Path(node.environment["OCF_RESKEY_key_file"]).unlink()
    wrong = parameters(key_file="/nowhere/key")
    assert node("reload-agent", **wrong) == 0
    wait_for(node, Code.START_WOULD_FAIL, "key_file")
    assert node("monitor", **wrong, **RECURRING) == 8, "it goes on"
    lose_power(node)
    assert node("start", **wrong) == 2
    assert f"start failed: {node.reason}" in node.log


@only_long
def test_unpromotable_clone_is_reported_with_the_command_that_fixes_it(node: RealNode) -> None:
    """Pacemaker runs no monitor for it, so the start must tell the daemon."""
    del node.environment["OCF_RESKEY_CRM_meta_promoted_max"]
    assert node("start", OCF_RESKEY_CRM_meta_clone="0") == 0
    wait_for(node, Code.RESOURCE_MISCONFIGURED, "pcs resource meta food-clone promotable=true")
    eventually("the log says so", lambda: f"condition raised: {Code.RESOURCE_MISCONFIGURED}" in node.log)
    assert node("monitor", **RECURRING) == 0, "a resource that is no clone at all"
    wait_for(node, Code.RESOURCE_MISCONFIGURED, "pcs resource promotable food")
    assert node("promote", OCF_RESKEY_CRM_meta_promoted_max="1") == 0
    eventually("all is well", lambda: state(node).endswith("1 of 1 in sync"))
