"""`food witness` as an operator runs it, and as its clusters see it."""

import os
import pty
import shutil
import socket
import subprocess
import sys

import pytest
import zmq
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_MS, eventually
from support.witness import ADDRESS, Caller, WitnessHost, now_ms

from food.shared import witness_link
from food.shared.security.curve import encrypt_connection
from food.shared.security.witness_file import WitnessFile
from food.shared.wire.codec import pack, unpack
from food.shared.wire.witness import Record, WitnessCall, pack_record
from food.shared.wire.witness_requests import RECORD_BYTES_MAX, pack_call, record_key
from food.witness import clusters
from food.witness.command import main, parser

PORT = 19_471
CLAIM = Record("cluster-a", 4, 17, "store-1", "n1")


@pytest.fixture
def host():
    with WitnessHost(PORT) as started:
        yield started


def codes(file, frames):
    """Send these requests with a cluster's key, and return the code of each reply."""
    with zmq.Context() as context, context.socket(zmq.DEALER) as dealer:
        dealer.setsockopt(zmq.LINGER, 0)
        dealer.setsockopt(zmq.RCVTIMEO, HANG_TIMEOUT_MS)
        encrypt_connection(dealer, file.keys)
        dealer.connect(f"tcp://{file.address}")
        return [dealer.send(frame) or unpack(dealer.recv(), 1 << 20)[1] for frame in frames]


def fails_with(call, failure):
    return eventually(f"the call fails: {failure}", lambda: call().error.endswith(failure))


def test_a_cluster_can_only_compare_and_set_its_own_record_which_survives_a_crash(host):
    own, [other] = host.add_by_command("a"), host.add("b")
    with Caller(own) as call:
        empty = call.until_answered()
        claimed = call.until_answered(pack_record(CLAIM), empty.revision)
        assert (empty.record, claimed.record) == (b"", pack_record(CLAIM))
        assert call.until_answered(b"late", empty.revision)[1:] == claimed[1:]

        eventually("the witness says for how long it has heard no other node", lambda: call(asks=True).alone_ms > 50)
        began_ms = now_ms()
        with Caller(own) as peer:
            peer.until_answered()
        assert call(asks=True).alone_ms <= now_ms() - began_ms + 1

        key, revision = record_key(own.id), claimed.revision
        foreign = [pack_call(WitnessCall(1, other.id, record, revision + 1)) for record in (None, b"x")]
        assert codes(own, foreign) == ["denied"] * 2
        writes = (["open"], ["grant", 1, 10**9], ["put", key, b""], ["del", key], ["cas", key, revision, b""])
        others = [("r", ["export", key, key + b"\0"]), ("s", ["get", key]), ("e", [key, key + b"\0"]), ("i", None)]
        others += [("b", [[1, "w", pack([0, 0, 0, "open"])]]), *(("w", pack([0, 0, 0, *op])) for op in writes)]
        frames = [pack([1, *request]) for request in others]
        frames.append(pack_call(WitnessCall(1, own.id, bytes(RECORD_BYTES_MAX + 1), revision)))
        assert codes(own, frames) == ["refused"] * len(frames)

        host.stop(kill=True)
        eventually("the daemon has exited", lambda: not is_listening(PORT))
        host.start()
        assert call.until_answered()[1:] == claimed[1:]
        [again] = host.add("a")
        assert again.format() == own.format()
        assert host.records() == {"a": CLAIM, "b": Record()}
    (log,) = (path.read_text() for path in host.root.glob("*.log"))
    assert "promote requested" in log and "Pacemaker" not in log


def is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex((ADDRESS, port)) == 0


@only_long
def test_a_witness_without_clusters_admits_nobody(host):
    keys = host.directory.cluster_keys("ab" * 8)  # even with the witness's public key
    with Caller(WitnessFile("ab" * 8, ADDRESS, PORT, keys)) as call:
        fails_with(call, witness_link.KEY_REFUSED)


@only_long
def test_the_listing_shows_the_records_and_a_removed_cluster_is_refused(host):
    first, _ = host.add("a", "b")
    with Caller(first) as call:
        call.until_answered(pack_record(CLAIM._replace(claimant_node="n1\x1b")), call.until_answered().revision)
        _, listed, unused = (line.split() for line in host.run("list").stdout.splitlines())
        assert listed[:-3] == ["a", first.id, "cluster-a", "4", "17", r"n1\x1b", "(store", "store-1)"]
        assert listed[-3].isdecimal() and listed[-2:] == ["s", "ago"]
        assert unused[2] == "(unused)"
        assert [host.run("remove", "a").returncode for _ in range(2)] == [0, 1]
        assert call().error  # on the connection that is still open
        [second] = host.add("a")
        assert second.id != first.id and call().error
    with Caller(first) as call:
        fails_with(call, witness_link.KEY_REFUSED)


@only_long
def test_a_witness_that_lost_data_refuses(host):
    [file] = host.add("a")
    with Caller(file) as call:
        call.until_answered()
        with host.administrator() as client:
            client.delete(record_key(file.id))
        assert host.add("a")[0].id == file.id
        assert call.until_answered().record is call.until_answered(pack_record(CLAIM), 0).record is None
        for lost, failure in (
            (host.directory.data, witness_link.KEY_REFUSED),
            (host.directory.path, witness_link.HANDSHAKE_FAILED),
        ):
            host.stop()
            fails_with(call, witness_link.UNREACHABLE)
            shutil.rmtree(lost)
            host.start()
            assert host.add("a")[0].id != file.id
            fails_with(call, failure)
    host.stop()
    for damaged, named in ((host.directory.data / "food.db", "/why"), (host.directory.secret, "/secret")):
        damaged.write_bytes(b"x" * 10_000)
        refused = host.run("serve", "--port", str(PORT), "--listen", ADDRESS)
        assert refused.returncode == 1 and named in refused.stderr and "salvage" not in refused.stderr


@only_long
def test_an_unreadable_secret_is_reported_with_a_remedy(host):
    host.stop()
    host.directory.secret.chmod(0)
    argv = [sys.executable, "-m", "food", "witness", "serve", host.directory.path, f"--port={PORT}"]
    if os.geteuid() == 0:
        argv = ["setpriv", "--bounding-set=-dac_override,-dac_read_search", "--inh-caps=-all", *argv]
    refused = subprocess.run([*argv, f"--listen={ADDRESS}"], cwd=ROOT, capture_output=True, text=True)
    assert refused.returncode == 1 and f"{host.directory.secret}: the file must belong to" in refused.stderr


@only_long
def test_the_link_tries_every_address_and_reports_a_silent_server(host):
    [file] = host.add("a")
    with Caller(file, ["127.0.0.2", ADDRESS]) as call:
        assert call().error.endswith(witness_link.UNREACHABLE)
        assert call.until_answered().record == b""
    with socket.create_server((ADDRESS, PORT + 1)), Caller(WitnessFile(file.id, ADDRESS, PORT + 1, file.keys)) as call:
        assert call().error.endswith(witness_link.SILENT)


@only_long
@pytest.mark.parametrize("steps", range(9))
def test_an_interrupted_add_is_completed_by_the_next(host, steps, monkeypatch):
    with host.administrator() as client:
        change_users, allowed = client.change_users, iter(range(steps))
        monkeypatch.setattr(client, "change_users", lambda *change: (next(allowed), change_users(*change)))
        try:
            clusters.add(client, host.directory, "a")
        except StopIteration:
            assert steps < 8
    own, other = host.add("a", "b")
    assert codes(own, [pack_call(WitnessCall(1, file.id)) for file in (own, other)]) == [0, "denied"]


@only_long
def test_bad_arguments_are_named(host, tmp_path, capsys):
    directory = str(host.directory.path)
    for named, *argv in (
        ("'a/b'", "add", directory, "a/b", "--address", "host"),
        ("'host:0'", "add", directory, "a", "--address", "host:0"),
        ("food witness serve", "list", str(tmp_path)),
        ("too long", "serve", str(tmp_path / ("x" * 100))),
        ("65535", "serve", str(tmp_path), "--port", "65536"),
        ("--listen", "serve", str(tmp_path), "--listen", "host"),
        ("--port", "serve", str(tmp_path), "--port", str(PORT), "--listen", ADDRESS),
        ("already running", "serve", directory),
    ):
        assert main(argv) == 1
        assert named in capsys.readouterr().err
    assert host.records() == {}


def test_the_directory_defaults_to_that_of_the_unit():
    unit = (ROOT / "deploy/food-witness.service").read_text()
    for argv in (["serve"], ["list"], ["add", "a", "--address", "host"], ["remove", "a"]):
        assert f" serve {parser().parse_args(argv).directory} " in unit


@only_long
def test_only_a_terminal_gets_advice_on_how_to_install_the_file_and_only_for_a_new_name(host):
    quiet = host.run("add", "--address", ADDRESS, "a")  # an option may stand between DIR and NAME
    assert (quiet.returncode, quiet.stderr) == (0, "")
    screen, terminal = pty.openpty()
    with open(screen, "rb", buffering=0) as shown, open(terminal, "wb") as stderr:
        assert host.run("add", "a", "--address", ADDRESS, stderr=stderr).stdout == quiet.stdout
        new = host.run("add", "b", "--address", ADDRESS, stderr=stderr)
        advice = b""
        while b"standard input" not in advice:
            advice += shown.read(4096)
    assert advice.count(b"the name a is in use") == advice.count(b"`foodctl witness`") == 1
    assert b"name b" not in advice and new.stdout.split()[-1].encode() not in advice


@only_long
def test_the_list_shows_which_clusters_have_called(host):
    called, _ = host.add("called", "idle")
    with Caller(called) as call:
        call.until_answered()
    _, called_row, idle_row = host.run("list").stdout.splitlines()
    assert called_row.endswith(" s ago") and not idle_row.endswith(" s ago")
