"""foodctl against real daemons: what an operator sees when something is wrong."""

from __future__ import annotations

import json
import os
import pty
import re
import shlex
import shutil
import signal
import subprocess
import sys
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from generators import subcommands
from support.daemons import Cluster, client, query_node, report
from support.marks import only_long
from support.paths import ROOT, SUPPORT
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.client import Client
from food.client.endpoints import is_listening
from food.client.errors import Unavailable
from food.foodctl import commands, endpoints
from food.foodctl.command_line import main, parser
from food.shared.encryption_keys import derive

PORT = 19_960
RESOURCE = "food-of-this-test"  # no clone on this machine has this name, so food is down here


def test_a_wrong_port_is_explained() -> None:
    """The wrong ports tried are the log port and the peer message port."""

    def explained(port: int) -> bool:
        with Client([f"127.0.1.1:{port}"], timeout_s=1) as client, pytest.raises(Unavailable) as refused:
            client.get(b"k")
        return "Clients connect to the resource's `port` + 2 (10001 by default)" in str(refused.value)

    with Cluster(1, PORT) as cluster:
        cluster.promote("n1")
        for port in (PORT, PORT + 1):
            eventually(f"port {port} is explained", partial(explained, port))


@pytest.fixture
def configured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Write the Corosync and Pacemaker files for a node of a support.daemons cluster. Return the secret's path."""
    nodes = "".join(f"  node {{\n    ring0_addr: 127.0.1.{n}\n    name: n{n}\n  }}\n" for n in (1, 2, 3))
    (tmp_path / "corosync.conf").write_text(f"nodelist {{\n{nodes}}}\n")
    secret = tmp_path / "secret"
    secret.touch(0o400)
    secret.write_bytes(os.urandom(64))
    (tmp_path / "cib.xml").write_text(
        f"""<cib><configuration><resources><clone id="c"><primitive id="{RESOURCE}" provider="food" type="food">
        <instance_attributes id="i"><nvpair id="a" name="port" value="{PORT}"/>
        <nvpair id="b" name="key_file" value="{secret}"/></instance_attributes></primitive></clone>
        <primitive id="other" provider="heartbeat" type="IPaddr2"/></resources></configuration></cib>"""
    )
    monkeypatch.setattr(endpoints, "COROSYNC_CONF", str(tmp_path / "corosync.conf"))
    monkeypatch.setattr(endpoints, "PACEMAKER_CIB", str(tmp_path / "cib.xml"))
    return secret


def set_parameters(configured: Path, **values: object) -> None:
    """Replace the resource's port and key file parameters with these."""
    cib = configured.with_name("cib.xml")
    pairs = "".join(f'<nvpair id="{name}" name="{name}" value="{value}"/>' for name, value in values.items())
    cib.write_text(re.sub(r"(<nvpair[^>]*/>\s*)+", pairs, cib.read_text()))


@pytest.mark.parametrize("in_file", [pytest.param(False, marks=only_long), True])
def test_other_nodes_are_queried_if_the_local_daemon_is_down(
    configured: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], in_file: bool
) -> None:
    """This also works if a configuration file has the port and the key file. The resource's own port overrides it."""
    if in_file:
        config = configured.with_name("food.toml")
        config.write_text(f'port = 1\nkey_file = "{configured}"\n')
        set_parameters(configured, config=config, port=PORT, key_file="")
    cluster = Cluster(3, PORT)
    cluster.keys = derive(configured.read_bytes(), RESOURCE, "the test")
    with cluster, monkeypatch.context() as environment:
        environment.delenv("FOOD_KEY_FILE")
        cluster.promote("n2")
        cluster["n1"].kill()
        assert main(["--id", RESOURCE, "status"]) == 0
        shown = capsys.readouterr()
        assert "n2 is primary" in shown.out and f"No answer from 127.0.1.1:{PORT + 2}" in shown.out
        assert shown.err == "foodctl: food is down on this machine; asking the other nodes\n"


def test_operator_is_told_what_to_do_if_a_unit_starts_food(
    configured: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    set_parameters(configured, external="true")
    assert main(["--id", RESOURCE, "status"]) == 3
    said = capsys.readouterr().err
    assert f"systemctl start food@{RESOURCE}" in said and "--endpoints HOST:PORT" in said


def test_user_without_access_to_cluster_files_is_told_what_to_specify(
    configured: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(["--id", "another", "status"]) == 3
    assert "food does not run on this machine" in capsys.readouterr().err


def test_the_socket_of_a_daemon_that_died_is_noticed(tmp_path: Path) -> None:
    with Cluster(1, PORT) as cluster:
        path = str(cluster["n1"].run_dir / "client.sock")
        cluster.promote("n1")
        assert is_listening(path)
        cluster["n1"].kill()
        assert os.path.exists(path) and not is_listening(path)


# --- --output json ---

# The arguments for each command. {file} is written by backup, and {lease} is a granted lease.
ASKED = {
    "put": "k v",
    "get": "k",
    "list": "",
    "watch": "--after 1 --count 1",
    "txn": "--then 'get k'",
    "del": "k",
    "compact": "2",
    "lease grant": "60",
    "lease renew": "{lease}",
    "lease show": "{lease}",
    "lease list": "",
    "lease revoke": "{lease}",
    "lock": "door echo 1",
    "elect": "leader echo 1",
    "backup": "{file}",
    "check-backup": "{file}",
    "restore": "--missing {file}",
    "status": "",
    "history": "",
    "check": "",
    "client-key": "",
    "collect": "",
    "bench": "--clients 1 --seconds 0.1",
    "role add": "app",
    "role grant": "app read k",
    "role show": "app",
    "role list": "",
    "user add": "app --no-password",
    "user passwd": "app --no-password",
    "user grant-role": "app app",
    "user show": "app",
    "user list": "",
    "auth enable": "",
    "auth status": "",
    "auth disable": "",
    "user revoke-key": "app 070707070707",
    "user revoke-role": "app app",
    "user delete": "app",
    "role revoke": "app k",
    "role delete": "app",
    "member list": "",
    "member add": "n3",
    "member replace": "n3",
    "member bootstrap": "n1 n2 n3",
    "member found": "n1 n2 n3",
    "member remove": "n3",
    "member survive": "--yes",
}
REFUSED = "member survive"  # because others run; a refusal is JSON, too


def test_every_command_prints_json(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    known = {name for name, command in subcommands.commands(parser()) if not subcommands.subcommands(command)}
    assert ASKED.keys() == known - {"doctor", "switchover"}  # which need Pacemaker: tests/cluster reads their JSON
    monkeypatch.setattr(commands, "local_socket", lambda _: str(cluster["n1"].run_dir / "client.sock"))
    given = {"file": tmp_path / "backup"}
    for name, words in ASKED.items():
        endpoints = [] if name == "client-key" else ["--endpoints", ",".join(cluster.endpoints)]
        code = main([*endpoints, "--output", "json", *name.split(), *shlex.split(words.format(**given))])
        found = json.loads(capfd.readouterr().out)
        assert code == (6 if name == REFUSED else 0), found
        if name == "lease grant":
            given |= found
        if name == "user add":
            with client(cluster) as food:
                food.change_users("add_key", "app", b"\7" * 32)


# --- history ---


def test_history_shows_each_new_primary_and_the_length_of_the_outage(capsys: pytest.CaptureFixture[str]) -> None:
    began_ms = time.time() * 1000
    with Cluster(3, PORT) as cluster:
        cluster.promote("n1")
        asked = ("--endpoints", ",".join(cluster.endpoints))
        cluster["n1"].kill()
        cluster.promote("n2")
        assert main([*asked, "--output", "json", "history"]) == 0
        last = json.loads(capsys.readouterr().out)[-1]
        assert (last["node"], last["former"], last["why"]) == ("n2", "n1", "no answer")
        assert began_ms < last["at_ms"] - last["unserved_ms"] < last["at_ms"] <= time.time() * 1000
        cluster["n2"].kill()
        cluster["n2"].start()  # the history is on the disk
        assert main(["--endpoints", cluster["n2"].endpoint, "history", "--stale"]) == 0
        assert re.search(r"  n2 +n1: no answer +\d+\.\d s$", capsys.readouterr().out.rstrip())


@only_long
def test_history_goes_back_beyond_a_replaced_disk(capsys: pytest.CaptureFixture[str]) -> None:
    """The new disk received a snapshot, which has no promotions. Its node is primary now."""
    with Cluster(3, PORT, program=[str(SUPPORT / "small_limits.py")]) as cluster:
        cluster.promote("n1")
        cluster.promote("n2")
        with client(cluster) as food:
            for number in range(300):
                food.put("k", str(number))
        cluster["n3"].kill()
        shutil.rmtree(cluster["n3"].data_dir)
        cluster["n3"].data_dir.mkdir()
        cluster["n3"].start()
        eventually("the remedy is named", lambda: "member replace n3" in report(cluster["n3"])["self"]["why"])
        assert main(["--endpoints", cluster["n2"].endpoint, "member", "replace", "n3"]) == 0
        cluster.promote("n3")
        known = [row[1] for row in query_node(cluster["n3"], [1, "s", ["history"]])[2]]
        assert known == ["n3"], "it was sent the log, not a snapshot"
        for more in ([], ["--stale"]):
            capsys.readouterr()
            assert main(["--endpoints", cluster["n3"].endpoint, "--output", "json", "history", *more]) == 0
            assert [promotion["node"] for promotion in json.loads(capsys.readouterr().out)] == ["n2", "n3"]


# --- check, for monitoring systems ---


def check(capsys: pytest.CaptureFixture[str], *words: str) -> tuple[int, str]:
    code = main([*words, "--timeout", "1.5", "check"])
    return code, capsys.readouterr().out


def test_check_reports_health_in_one_line(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> None:
    one, asked = cluster["n1"], ("--endpoints", ",".join(cluster.endpoints))

    def fine() -> str:
        code, line = check(capsys, *asked)
        return line if code == 0 else ""

    line = eventually("everybody is in sync", fine)
    assert re.fullmatch(
        r"FOOD OK - n1 is primary, 3 of 3 in sync \| members=3 in_sync=3 lag=\d+ read_s=\d+\.\d+ failover_ready=1"
        r" size=\d+ quota=\d+\n",
        line,
    ), line
    cluster["n3"].kill()
    eventually("a missing backup is a warning", lambda: check(capsys, *asked)[0] == 1)
    warning = "FOOD WARNING - n1 is primary, 2 of 3 in sync; n3: no answer for "
    eventually("the backup is named", lambda: warning in check(capsys, *asked)[1])
    cluster["n2"].kill()
    code, line = check(capsys, *asked)
    assert (code, line.count("\n")) == (2, 1) and line.startswith("FOOD CRITICAL - "), "nobody can serve"
    one.kill()
    hint = "for the cause, such as a lost quorum, run foodctl doctor as root on a node"
    assert check(capsys, *asked) == (2, f"FOOD CRITICAL - no node answers: {', '.join(cluster.endpoints)}; {hint}\n")


def test_check_reports_unknown_without_a_key(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with monkeypatch.context() as environment:
        environment.delenv("FOOD_KEY_FILE")

        def does_not_know() -> bool:
            code, line = check(capsys, "--endpoints", cluster.endpoints[0])
            return (
                code == 3 and line.startswith(f"FOOD UNKNOWN - {cluster.endpoints[0]}: ") and "requires a key" in line
            )

        eventually("it says what it lacks", does_not_know)
    assert check(capsys, "--endpoints", "nonsense")[0] == 3


# --- status, watched and as JSON ---


def test_status_json_reports_the_primary_and_overall_health(
    cluster: Cluster, capsys: pytest.CaptureFixture[str]
) -> None:
    def found() -> dict[str, Any]:
        main(["--endpoints", cluster["n2"].endpoint, "--output", "json", "status"])
        shown: dict[str, Any] = json.loads(capsys.readouterr().out)
        return shown

    whole = eventually("it is healthy", lambda: (shown := found())["healthy"] and shown)
    assert whole["primary"] == "n1" and whole["text"] == "n1 is primary, 3 of 3 in sync"
    assert whole["members"][1] == {
        "node": "n2",
        "role": "backup",
        "votes": True,
        "in_sync": True,
        "lag": 0,
        "state": "in sync",
        "code": "in_sync",
    }
    assert whole["answers"][whole["leader"]]["node"] == "n1", "older scripts read this"
    cluster["n1"].kill()
    eventually("no primary is shown", lambda: (found()["primary"], found()["healthy"]) == (None, False))


@pytest.mark.parametrize("terminal", [True, pytest.param(False, marks=only_long)])
def test_status_is_watched_until_ctrl_c(cluster: Cluster, terminal: bool) -> None:
    ours, theirs = pty.openpty() if terminal else os.pipe()
    argv = [sys.executable, "-m", "food.foodctl", "--endpoints", cluster.endpoints[0], "status", "--watch"]
    # A shell that starts the tests in the background may make them ignore SIGINT.
    default = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)
    process = subprocess.Popen(argv, cwd=ROOT, stdout=theirs, stderr=subprocess.PIPE, preexec_fn=default)
    os.close(theirs)
    seen = b""
    try:
        while seen.count(b"n1 is primary") < 2:
            data = os.read(ours, 65536)
            assert data, "foodctl has ended"
            seen += data
        process.send_signal(signal.SIGINT)
        assert (process.communicate(timeout=HANG_TIMEOUT_S)[1], process.returncode) == (b"", 0)
    finally:
        process.kill()
        process.communicate()
        os.close(ours)
    assert (b"\x1b[H\x1b[J" in seen, b"\x1b[3" in seen) == (terminal, terminal), "escapes are for terminals only"
