"""foodctl against real daemons: what an operator sees when something is wrong."""

from __future__ import annotations

import json
import os
import pty
import re
import shlex
import signal
import subprocess
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest
from generators import subcommands
from support.daemons import Cluster, client, query_node, seen_by, serving, why
from support.foodctl import Foodctl
from support.long import LONG
from support.marks import only_long
from support.paths import ROOT, SUPPORT
from support.waiting import HANG_TIMEOUT_S, eventually

from food.client.endpoints import is_listening
from food.foodctl import endpoints, users
from food.foodctl.command_line import parser
from food.foodctl.status import collect
from food.shared.security.encryption_keys import derive

PORT = 19_960
RESOURCE = "food-of-this-test"  # no clone on this machine has this name, so food is down here


def test_a_wrong_port_and_the_socket_of_a_dead_daemon_are_noticed() -> None:
    """The wrong ports tried are the log port and the peer message port."""

    def explained(port: int) -> bool:
        return "`port` + 2" in Foodctl(f"127.0.1.1:{port}")("--timeout", 0.5, "get", "k", code=3).err

    with serving(1, PORT) as (node,):
        for port in (PORT, PORT + 1):
            eventually(f"port {port} is explained", partial(explained, port))
        assert is_listening(node.socket_path)
        node.kill()
        assert os.path.exists(node.socket_path) and not is_listening(node.socket_path)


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


@only_long
@pytest.mark.parametrize("in_file", [pytest.param(False, marks=only_long), True])
def test_other_nodes_are_queried_if_the_local_daemon_is_down(
    configured: Path, monkeypatch: pytest.MonkeyPatch, in_file: bool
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
        shown = Foodctl()("--id", RESOURCE, "--output", "json", "status", code=0)
        assert shown.json()["primary"] == "n2" and shown.json()["answers"][cluster["n1"].endpoint] is None
        assert "is down" in shown.err


def test_operator_is_told_what_to_do_if_a_unit_starts_food(configured: Path) -> None:
    set_parameters(configured, external="true")
    said = Foodctl()("--id", RESOURCE, "--timeout", 1, "status", code=3).err
    assert f"systemctl start food@{RESOURCE}" in said and "--endpoints HOST:PORT" in said


def test_user_without_access_to_cluster_files_is_told_what_to_specify(configured: Path) -> None:
    assert "--endpoints" in Foodctl()("--id", "another", "status", code=3).err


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
    "member remove": "n3",
    "member survive": "--yes",
}
REFUSED = "member survive"  # because others run; a refusal is JSON, too


@only_long
def test_every_command_prints_json(
    cluster: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    known = {name for name, command in subcommands.commands(parser()) if not subcommands.subcommands(command)}
    need_pacemaker = {"doctor", "drill", "reinit", "restart", "setup", "switchover"}  # other tests read their JSON
    tested_elsewhere = {"witness", "user credentials"}  # test_witness_command.py and test_credentials.py read theirs
    assert ASKED.keys() == known - need_pacemaker - tested_elsewhere
    monkeypatch.setattr(users, "local_socket", lambda _: cluster["n1"].socket_path)
    if not LONG:  # reading this machine's logs and running Pacemaker's tools takes seconds
        monkeypatch.setattr(collect, "collect", lambda: [("versions", collect.versions())])
    eventually("the backups report that they follow", lambda: cluster.foodctl("check").code == 0)
    cluster.foodctl("user", "grant-role", "shared", "root", code=0)  # or `auth enable` would lock the test out
    given = {"file": tmp_path / "backup"}
    for name, words in ASKED.items():
        foodctl = Foodctl() if name == "client-key" else cluster.foodctl
        done = foodctl("--output", "json", *shlex.split(f"{name} {words}".format(**given)), code=6 * (name == REFUSED))
        found = json.loads(done.out + capfd.readouterr().out)  # the command of a lock writes to the descriptor
        if name == "lease grant":
            given |= found
        if name == "user add":
            with client(cluster) as food:
                food.change_users("add_key", "app", b"\7" * 32)


@only_long
def test_txn_lease_and_watch_print_their_results() -> None:
    def said(*words: object, code: int = 0) -> Any:
        return cluster.foodctl("--output", "json", *words, code=code).json()

    with serving(1, PORT) as cluster:
        number = said("lease", "grant", 600)["lease"]
        begin = said("put", "lamp", "on", "--lease", number)["revision"]
        txn = shlex.split(
            """txn --if 'lamp value = on' --if 'timer absent' --then "put lamp 'off now'" --then 'get lamp'"""
        )
        item = {"key": "lamp", "value": "off now", "revision": begin + 1}
        assert said(*txn) == {"succeeded": True, "revision": begin + 1, "answers": [{"revision": begin + 1}, item]}
        assert said(*txn, "--else", "get timer", code=5)["answers"] == [{"key": "timer", "value": None}]
        watch = ("watch", "--from", "lam", "--to", "lamq", "--count", 1, "--after", begin)
        event = said(*watch)
        name = event.pop("cluster")
        assert event == item | {"after": begin + 1} and said(*watch, "--cluster", name)["cluster"] == name
        said(*watch, "--cluster", "lost", code=6)
        assert said("lease", "show", number)["keys"] == []
        said("put", "lamp", "on", "--lease", number)
        assert said("lease", "renew", number) == {"ttl_s": 600}
        said("lease", "revoke", number)
        assert said("lease", "list") == [] and str(number) in said("lease", "show", number, code=6)["error"]
        cluster.foodctl("get", "lamp", code=1)
        for wrong in (["--if", "lamp is on"], ["--then", "drop lamp"]):
            said("txn", *wrong, code=2)


# --- history ---


@only_long
def test_history_shows_each_new_primary_and_the_length_of_the_outage() -> None:
    began_ms = time.time() * 1000
    with serving(3, PORT) as cluster:
        n1, n2, _ = cluster
        eventually("n2 has seen n1 serve", lambda: seen_by(n2, "n1").get("role") == "primary")
        n1.foodctl("put", "key", "value", code=0)
        n1.kill()
        cluster.promote("n2")
        last = cluster.foodctl("--output", "json", "history", code=0).json()[-1]
        assert [*last] == ["epoch", "node", "former", "why", "at_ms", "unserved_ms"]
        assert (last["node"], last["former"], last["why"]) == ("n2", "n1", "no answer")
        assert began_ms < last["at_ms"] - last["unserved_ms"] < last["at_ms"] <= time.time() * 1000
        n2.kill()
        n2.start()  # the history is on the disk
        shown = n2.foodctl("history", "--stale", code=0).out
        assert re.search(r"  n2 \(new\) +\d+\.\d s +- +n1 stopped answering$", shown, re.MULTILINE), shown
        rows = n2.foodctl("--output", "json", "history", "--stale", "--all", code=0).json()
        assert [(row["cause"], row["subjects"]) for row in rows if row["kind"] == "promotion"] == [("silent", ["n1"])]


def test_history_shows_who_deleted_a_prefix_after_the_primary_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("food.foodctl.backups.replace_saved.mount_of_directory", lambda _: None)
    monkeypatch.setattr("food.foodctl.backups.replace_saved.EMPTIED_AT_BOOT", ())
    with serving(3, PORT) as cluster:
        n1, n2, _ = cluster
        with client(cluster) as food:
            eventually("the log has its newest version", lambda: food.status().primary.audits)
            food.put("app/a", "1")
            revision = food.put("app/b", "2")
            food.delete_all("app/")
            n1.kill()
            cluster.promote("n2")
            rows = n2.foodctl("--output", "json", "history", "--all", code=0).json()
            (row,) = (row for row in rows if row["kind"] == "act")
            assert (row["cause"], row["keys"], row["revision"]) == ("delete_range", 2, revision) and row["host"]
            assert rows[-1]["kind"] == "promotion" and {*rows[-1]} < {*row} and "app/" not in json.dumps(rows)
            monkeypatch.chdir(tmp_path)  # the restore saves the current keys there
            n2.foodctl("restore", "--yes", "--rev", row["revision"], "--prefix", "app/", code=0)
            assert food.count("app/") == 2
        assert f"began to restore up to 2 keys after revision {revision + 1}" in n2.foodctl("history").out


@only_long
def test_history_tells_a_stall_a_crash_and_a_stop_apart() -> None:
    with serving(1, PORT) as cluster:
        (n1,) = cluster
        n1.kill(signal.SIGSTOP, wait_for_exit=False)
        time.sleep(1.5)
        n1.kill(signal.SIGCONT, wait_for_exit=False)
        for number in (signal.SIGKILL, signal.SIGTERM):
            eventually("the pause has a row", lambda: "stalled" in n1.foodctl("history").out)
            n1.foodctl("put", "key", "value", code=0)
            n1.kill(number)
            n1.start()
            cluster.promote("n1")
        stall, *rows = n1.foodctl("--output", "json", "history", "--all", code=0).json()
        assert stall["cause"] == "stalled" and stall["pause_ms"] >= 1_500
        promotions = [(row["cause"], row["pause_is_upper_bound"]) for row in rows if row["kind"] == "promotion"]
        assert promotions == [("crashed", True), ("stopped", False)]


@only_long
def test_history_goes_back_beyond_a_replaced_disk(capfd: pytest.CaptureFixture[str]) -> None:
    """The new disk receives a snapshot, which has no promotions, and then the primary appends them again."""
    with serving(3, PORT, [str(SUPPORT / "small_limits.py")]) as cluster:
        _, n2, n3 = cluster
        cluster.promote("n2")
        with client(cluster) as food:
            for number in range(300):
                food.put("k", str(number))
        n3.wipe()
        n3.start()
        eventually("the remedy is named", lambda: "member replace n3" in why(n3).text)
        n2.foodctl("member", "replace", "n3", code=0)
        cluster.promote("n3")
        assert "installed a snapshot" in capfd.readouterr().err
        assert [row[1] for row in query_node(n3, [1, "s", ["history"]])[2]] == ["n2", "n3"]
        for more in ([], ["--stale"]):
            promotions = n3.foodctl("--output", "json", "history", *more, code=0).json()
            assert [promotion["node"] for promotion in promotions] == ["n2", "n3"]


# --- status and check ---


def test_status_and_check_report_health_as_the_nodes_fail(cluster: Cluster) -> None:
    def check(code: int) -> str:
        """Return the line if foodctl check exits with this code."""
        checked = cluster.foodctl("--timeout", "1.5", "check")
        assert checked.out.count("\n") == 1
        return checked.out if checked.code == code else ""

    def status() -> dict[str, Any]:
        return n2.foodctl("--output", "json", "status").json()

    n1, n2, n3 = cluster
    assert re.fullmatch(
        r"FOOD OK - n1 .*3 of 3 in sync \| members=3 in_sync=3 lag=\d+ read_s=\d+\.\d+ failover_ready=1"
        r" size=\d+ quota=\d+\n",
        eventually("everybody is in sync", lambda: check(0)),
    )
    whole = eventually("it is healthy", lambda: (shown := status())["healthy"] and shown)
    assert whole["primary"] == "n1" and "3 of 3 in sync" in whole["text"]
    in_sync = {"votes": True, "in_sync": True, "lag": 0, "state": "in sync", "code": "in_sync"}
    assert whole["members"][1] == {"node": "n2", "role": "backup", **in_sync}
    assert whole["answers"][whole["leader"]]["node"] == "n1", "scripts read this"
    n3.kill()
    eventually(
        "the backup is named", lambda: re.match("FOOD WARNING - n1 .*2 of 3 in sync; n3 does not answer", check(1))
    )
    n2.kill(signal.SIGSTOP)
    assert check(2).startswith("FOOD CRITICAL - "), "nobody can serve"
    n1.kill()
    n2.kill(signal.SIGCONT)
    eventually("no primary is shown", lambda: ((shown := status())["primary"], shown["healthy"]) == (None, False))
    n2.kill()
    line = check(2)
    assert line.startswith("FOOD CRITICAL - ") and ", ".join(cluster.endpoints) in line and "foodctl doctor" in line
    Foodctl("nonsense")("check", code=3)


@only_long
@pytest.mark.parametrize("terminal", [True, pytest.param(False, marks=only_long)])
def test_status_is_watched_until_ctrl_c(terminal: bool) -> None:
    ours, theirs = pty.openpty() if terminal else os.pipe()
    with serving(1, PORT) as cluster, open(ours, "rb", buffering=0) as screen:
        # A shell that starts the tests in the background may make them ignore SIGINT.
        argv = ["env", "--default-signal=INT", *cluster.foodctl.argv("status", "--watch")]
        process = subprocess.Popen(argv, cwd=ROOT, stdout=theirs, stderr=subprocess.PIPE)
        os.close(theirs)
        seen = b""
        try:
            while seen.count(b"n1 is primary") < 2:
                data = screen.read(65536)
                assert data, "foodctl has ended"
                seen += data
            process.send_signal(signal.SIGINT)
            assert (process.communicate(timeout=HANG_TIMEOUT_S)[1], process.returncode) == (b"", 0)
        finally:
            process.kill()
            process.communicate()
    assert (b"\x1b[H\x1b[J" in seen, b"\x1b[3" in seen) == (terminal, terminal), "escapes are for terminals only"
