"""Invalid parameters and misconfigured clones with a real agent, guardian and daemon: food runs and reports them.

tests/cluster/test_wrong_parameters.py does the same on a real cluster. tests/faults/test_bad_input.py covers what a
start refuses.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from support.fake_cli import write_secret
from support.marks import only_long
from support.real_node import ADDRESS, RealNode
from support.waiting import HOUR_S, eventually

RECURRING = {"OCF_RESKEY_CRM_meta_interval": "10000"}


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RealNode]:
    found = RealNode(tmp_path)
    found.set_constants({"startup.start_check.EVERY_S": 1})
    yield found
    found.close()


def parameters(**values: str) -> dict[str, str]:
    return {f"OCF_RESKEY_{name}": value for name, value in values.items()}


def state(node: RealNode) -> str:
    """Return the node attribute food-state, or "" if it is not set."""
    path = node.cli.directory / "attribute.food-state"
    return path.read_text().strip() if path.exists() else ""


def lose_power(node: RealNode) -> None:
    for pid in node.processes():
        with contextlib.suppress(ProcessLookupError):  # a daemon dies with its guardian
            os.kill(pid, signal.SIGKILL)
    eventually("all are dead", lambda: not node.processes())
    (node.cli.directory / "attribute.food-state").unlink()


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
    expected = [
        "key_file /nowhere/key does not exist: put the same file on every node, or unset key_file;"
        f" using key_file={secret}",
        "watchdog_ms is '2s': must be a whole number from 300 to 600000 ms; write 2000; using watchdog_ms=2000",
        "isolation_ms is '15OO': must be a whole number from 300 to 600000 ms; using isolation_ms=3000",
        "separated by commas; using client_addresses=127.0.3.9",
        "degraded is 'perhaps': must be true or false; using degraded=true",
        "log_level is 'loud': must be one of debug, info, notice, warning, error; using log_level=debug",
        "plaintext is 'yes': must be one of no, insecure-no-keys; using plaintext=no",
    ]
    node.up(**good)
    kept = Path(f"{node.data_dir}.parameters")
    eventually("the good values are on the disk", kept.exists)
    assert (kept.stat().st_uid, kept.stat().st_mode & 0o777) == (os.geteuid(), 0o600)
    assert node("reload-agent", **wrong) == 0
    eventually("food-state names the wrong ones", lambda: all(text in state(node) for text in expected))
    lose_power(node)
    node.up(**wrong)
    eventually("food-state names them again", lambda: all(text in state(node) for text in expected))
    logged = "".join(line for line in node.log.splitlines() if "food guardian: " in line)
    assert all(logged.count(text) == 2 for text in expected), "at the reload and at the start"
    assert node("reload-agent", **good) == 0
    eventually("nothing is wrong any more", lambda: state(node).endswith("1 of 1 in sync"))


def test_the_first_monitor_replaces_a_reload_that_never_came(node: RealNode) -> None:
    node.up(**parameters(log_level="info"))
    assert node("monitor", **RECURRING, **parameters(log_level="loud")) == 8
    eventually("the new value has arrived", lambda: "log_level is 'loud'" in state(node))


@only_long
def test_a_first_start_with_a_wrong_value_uses_the_default(node: RealNode) -> None:
    wrong = parameters(watchdog_ms="2s", isolation_ms="--5")  # which must not be taken for an option
    node.up(**wrong)
    assert (
        "watchdog_ms is '2s': must be a whole number from 300 to 600000 ms; write 2000; using watchdog_ms=1500"
        in node.log
    )
    assert "isolation_ms is '--5': must be a whole number from 300 to 600000 ms; using isolation_ms=1500" in node.log
    assert node("monitor", **RECURRING) == 8, "neither needs a restart to be corrected"


def test_plaintext_is_never_reenabled_automatically(node: RealNode) -> None:
    """A misspelt `plaintext` turns encryption on, at the update as at the next start."""
    secret = node.environment.pop("OCF_RESKEY_key_file")
    node.up(**parameters(plaintext="insecure-no-keys"))
    assert node.report()["self"]["keys"].startswith("PLAINTEXT")
    wrong = parameters(plaintext="insecure", key_file=secret)
    assert node("reload-agent", **wrong) == 0
    eventually("keys", lambda: node.report()["self"]["keys"].startswith("keys "))
    eventually("food-state says so", lambda: "using plaintext=no" in state(node))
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
    eventually("food-state says so", lambda: "the configuration file is not TOML" in state(node))
    assert state(node).endswith("; using its last good content")
    lose_power(node)
    node.up(**named)
    assert node.report()["members"][0]["endpoint"] == f"{ADDRESS}:{int(port) + 2}"
    eventually("food-state says so again", lambda: state(node).endswith("; using its last good content"))
    config.write_text(f"port = {port}\n")
    eventually("nothing is wrong any more", lambda: state(node).endswith("1 of 1 in sync"))


def test_a_secret_that_is_lost_is_noticed_before_the_next_start(node: RealNode) -> None:
    node.up()
    Path(node.environment["OCF_RESKEY_key_file"]).unlink()
    eventually("food-state says so", lambda: state(node).endswith("; food would fail at its next start"))


def test_food_warns_at_once_if_it_could_not_restart(node: RealNode) -> None:
    """Its only key file is gone, so nothing can replace the wrong one."""
    node.set_constants({"startup.start_check.EVERY_S": HOUR_S})
    node.up()
    Path(node.environment["OCF_RESKEY_key_file"]).unlink()
    wrong = parameters(key_file="/nowhere/key")
    assert node("reload-agent", **wrong) == 0
    eventually("food-state says so", lambda: "food would fail at its next start" in state(node))
    assert node("monitor", **wrong, **RECURRING) == 8, "it goes on"
    lose_power(node)
    assert node("start", **wrong) == 2
    assert f"food agent: start failed: {node.reason}" in node.log


def test_unpromotable_clone_is_reported_with_the_command_that_fixes_it(node: RealNode) -> None:
    """Pacemaker runs no monitor for it, so the start must tell the daemon."""
    del node.environment["OCF_RESKEY_CRM_meta_promoted_max"]
    assert node("start", OCF_RESKEY_CRM_meta_clone="0") == 0
    text = "not a promotable clone, so no node will be primary: pcs resource meta food-clone promotable=true"
    eventually("food-state says so", lambda: state(node).endswith(text))
    eventually("the log says so", lambda: f"condition raised: resource_misconfigured: {text}" in node.log)
    assert node("monitor", **RECURRING) == 0, "a resource that is no clone at all"
    eventually("another remedy", lambda: state(node).endswith("pcs resource promotable food"))
    assert node("promote", OCF_RESKEY_CRM_meta_promoted_max="1") == 0
    eventually("all is well", lambda: state(node).endswith("1 of 1 in sync"))
