"""Invalid parameters and calls of the real agent: the exit code, and the exit reason that crm_mon shows.

In every row, stop and probe still work, and no process or lock is left behind.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from types import MappingProxyType
from typing import NamedTuple

import pytest
from faults.single_node import (
    ARGUMENTS,
    INSTALLED,
    NOT_RUNNING,
    OK,
    PROMOTED,
    UNIMPLEMENTED,
    left_nothing,
    refused,
)
from support.marks import plain_cases
from support.real_node import PORT, RealNode
from support.tables import one_of_each_kind
from support.waiting import eventually

from food.pacemaker.tools import to_ascii
from food.shared.parameters import RELOADABLE

LIVING_PORT = PORT + 20  # that node may outlive the tests of its table


@pytest.fixture(scope="module")
def living(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RealNode]:
    """Provide a primary that keeps running through all tests of invalid parameters."""
    found = RealNode(tmp_path_factory.mktemp("living"))
    found.environment["OCF_RESKEY_port"] = str(LIVING_PORT)
    found.up()
    with found.client() as client:
        client.put(b"before", b"the table")
    yield found
    found.close()


# --- Invalid parameters ---


class Wrong(NamedTuple):
    parameter: str
    value: str  # {port} is the node's port
    words: str  # in the exit reason
    code: int = ARGUMENTS
    file: str | None = None  # content of the configuration file; {config} is its path


# One row for each place that refuses a value. tests/unit/guardian/test_parameters.py has more values for each.
PARAMETERS = (
    Wrong("port", "many", "'many'"),
    Wrong("port", "-1", "'-1'"),
    Wrong("port", "９９９９", 4 * r"\uff19"),  # an exit reason is ASCII
    Wrong("etcd_port", "{port}", "{port} to "),
    Wrong("address", ":::1", "':::1'"),
    Wrong("address", "0.0.0.0", "'0.0.0.0'"),
    Wrong("address", "::", "'::'"),
    Wrong("client_addresses", ",".join(["10.0.0.1"] * 17), "1 to 16"),
    Wrong("key_file", "food.key", "'food.key'"),
    Wrong("key_file", "/etc/passwd", "chmod 0400 /etc/passwd"),
    Wrong("plaintext", "yes", "'yes'"),
    Wrong("plaintext", "insecure-no-keys", "key_file and plaintext=insecure-no-keys"),
    Wrong("external", "perhaps", "'perhaps'"),
    Wrong("data_dir", "/var/lib/fo\nod", "data_dir"),
    Wrong("user", "nobody-at-all", "'nobody-at-all'", INSTALLED),
    Wrong("watchdog_ms", "600001", "600001"),
    Wrong("config", "food.toml", "'food.toml'"),
    Wrong("config", "/nowhere/food.toml", "/nowhere/food.toml"),
    Wrong("config", "/tmp", "Is a directory"),
    Wrong("config", "{config}", "'prot'", file="prot = 9999\n"),
    Wrong("config", "{config}", "watchdog_ms is 1.5", file="watchdog_ms = 1.5\n"),
    Wrong("config", "{config}", "['/a']", file='data_dir = ["/a"]\n'),
    Wrong("args", "--log-level 'debug", "--log-level 'debug"),
    Wrong("args", "--nonsense", "--nonsense"),
    Wrong("args", "--run_dir=/run/other", "--run_dir=/run/other"),
    Wrong("args", "--check", "--check"),
    Wrong("args", "--watchdog-ms=1", "watchdog_ms is 1"),
    Wrong("daemon", "food-daemon", "'food-daemon'"),
    Wrong("daemon", "/nowhere/daemon", "'/nowhere/daemon'", INSTALLED),
    Wrong("daemon", "/etc/passwd", "'/etc/passwd'", INSTALLED),
    Wrong("daemon", "/tmp", "'/tmp'", INSTALLED),
)


# For these, a start substitutes a valid value (tests/processes/agent/test_wrong_parameters.py).
REPLACED = tuple(name for name in RELOADABLE if name != "key_file")


@pytest.mark.parametrize(
    "wrong",
    one_of_each_kind(
        PARAMETERS,
        lambda wrong: f"{wrong.parameter}={wrong.file or wrong.value!r:.40}",
        "port='many'",
    ),
)
def test_invalid_parameter_is_refused_by_name_and_stops_nothing(node: RealNode, living: RealNode, wrong: Wrong) -> None:
    config = node.directory / "food.toml"
    if wrong.file is not None:
        config.write_text(wrong.file)
        config.chmod(0o600)
    broken = {f"OCF_RESKEY_{wrong.parameter}": wrong.value.format(config=config, port=PORT)}
    refused(node, "validate-all", wrong.code, wrong.words.format(port=PORT), **broken)
    if wrong.parameter not in REPLACED and not wrong.words.startswith(REPLACED):
        refused(node, "start", wrong.code, wrong.words, **broken)
        logged = map(to_ascii, node.log.splitlines())
        assert any(line.endswith(f"start failed: {node.reason}") for line in logged), (
            "crm_mon cuts the reason; the log has all"
        )
    assert node("monitor", **broken) == NOT_RUNNING
    assert node("stop", **broken) == OK
    left_nothing(node)
    assert living("monitor", **broken) == PROMOTED, "a probe looks at no parameter"
    before = len(living.log)
    broken = {f"OCF_RESKEY_{wrong.parameter}": wrong.value.format(config=config, port=LIVING_PORT)}
    assert living("reload-agent", **broken) == OK, "another status would ban the node"
    if wrong.parameter in RELOADABLE:
        eventually("the log names it", lambda: wrong.words.format(port=LIVING_PORT) in living.log[before:])


def test_a_stop_works_with_every_parameter_wrong(living: RealNode) -> None:
    with living.client() as client:
        row = client.get(b"before")
        assert row and row.value == b"the table"
    broken = {f"OCF_RESKEY_{wrong.parameter}": wrong.value for wrong in PARAMETERS}
    assert living("stop", **broken) == OK
    left_nothing(living)


# --- Invalid calls ---


class Call(NamedTuple):
    fault: str
    argv: tuple[str, ...]
    code: int
    words: str
    environment: Mapping[str, str | None] = MappingProxyType({})  # None: not set


NAME = "OCF_RESOURCE_INSTANCE"
CALLS = (
    Call("no name, start", ("start",), ARGUMENTS, NAME, {NAME: None}),
    Call("no name, stop", ("stop",), ARGUMENTS, NAME, {NAME: None}),
    Call("a slash in the name", ("monitor",), ARGUMENTS, "'../food'", {NAME: "../food"}),
    Call("a name that begins with a dot", ("start",), ARGUMENTS, "'..'", {NAME: ".."}),
    Call("nothing but an instance number", ("start",), ARGUMENTS, "':0'", {NAME: ":0"}),
    Call("a name that begins with a hyphen", ("start",), ARGUMENTS, "'-rf'", {NAME: "-rf"}),
    Call("a newline in the name", ("start",), ARGUMENTS, "'fo\\nod'", {NAME: "fo\nod"}),
    Call("a name of 65 bytes, start", ("start",), ARGUMENTS, "64 bytes", {NAME: "x" * 65}),
    Call("a name of 65 bytes, stop", ("stop",), OK, "", {NAME: "x" * 65}),
    Call("a name of 300 bytes, start", ("start",), ARGUMENTS, "64 bytes", {NAME: "x" * 300}),
    Call("a name of 300 bytes, probe", ("monitor",), NOT_RUNNING, "", {NAME: "x" * 300}),
    Call("a name of 300 bytes, stop", ("stop",), OK, "", {NAME: "x" * 300}),
    Call("a name of 300 bytes, reload", ("reload-agent",), OK, "", {NAME: "x" * 300}),
    Call("no action", (), UNIMPLEMENTED, "''"),
    Call("two actions", ("start", "stop"), UNIMPLEMENTED, "'start stop'"),
    Call("promote of what does not run", ("promote",), NOT_RUNNING, "not running"),
    Call("a timeout that is no number", ("validate-all",), OK, "", {"OCF_RESKEY_CRM_meta_timeout": "soon"}),
    Call("a timeout of nothing", ("validate-all",), OK, "", {"OCF_RESKEY_CRM_meta_timeout": "0"}),
)


@plain_cases(6)
@pytest.mark.parametrize("call", CALLS, ids=lambda call: call.fault)
def test_invalid_call_gets_an_error_message(node: RealNode, call: Call) -> None:
    for name, value in call.environment.items():
        node.environment.pop(name, None)
        if value is not None:
            node.environment[name] = value
    node.run_dir.parent.mkdir()
    assert node(*call.argv) == call.code, node.errors
    assert call.words in node.reason and bool(call.words) == bool(node.reason)
    eventually("no process is left", lambda: not node.processes())
