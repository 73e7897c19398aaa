"""A witness's stored directory and files work with today's food, and so do its documented commands and requests."""

import json
import shutil
from contextlib import closing

import msgpack
import pytest
from compatibility.released import SEVENTH, Wire, private, thaw
from compatibility.writer import WITNESS_PORT
from support.witness import Caller, WitnessHost

from food.conditions.catalog import Code
from food.core.environment import Environment
from food.core.raft.divergence import Divergence
from food.core.raft.peers import Peers
from food.core.raft.replica_state import ReplicaState
from food.core.state.commands import LOG_VERSION
from food.core.two_nodes.pair import Pair
from food.core.two_nodes.witness import Witness
from food.daemon.storage.store import Store
from food.shared.security.witness_file import read_witness_file
from food.shared.wire.witness import unpack_record
from food.witness.command import main as food_witness

SAMPLE = SEVENTH / "witness"


@pytest.fixture(scope="module")
def host():
    host = WitnessHost(WITNESS_PORT)
    thaw(SAMPLE / "data", host.directory.path / "data")
    shutil.copy(SAMPLE / "secret", host.directory.path)
    with host:
        yield host


@pytest.fixture
def command(host, capfd, monkeypatch):
    """Run a subcommand of `food witness` on the sample's directory, and return what it prints."""
    monkeypatch.delenv("FOOD_KEY_FILE", raising=False)

    def run(name, *words, code=0):
        assert food_witness([name, str(host.directory.path), *words]) == code
        return capfd.readouterr().out

    return run


def settings(text):
    return dict(line.split() for line in text.splitlines() if line[0] != "#")


def test_each_cluster_reads_its_record_with_its_released_file(command, tmp_path):
    for name, expected in json.loads((SAMPLE / "records.json").read_text()).items():
        with Caller(read_witness_file(private(SAMPLE / name, tmp_path / name))) as call:
            assert [*unpack_record(call.until_answered().record)][: len(expected)] == expected
        printed_again = command("add", name, "--address", "127.0.0.1")
        assert settings(printed_again).items() >= settings((SAMPLE / name).read_text()).items()
    rows = zip(command("list").splitlines(), (SAMPLE / "list.txt").read_text().splitlines(), strict=True)
    assert all(row == released or row.startswith(f"{released}  ") for row, released in rows)  # columns may be appended


def test_commands_and_requests(command, tmp_path):
    """A witness is upgraded apart from its clusters, so it must accept exactly these two requests."""
    (file := tmp_path / "shop1.witness").write_text(command("add", "shop1", "--address", "witness.example:10004"))
    found = settings(file.read_text())
    assert found["address"] == "witness.example:10004"
    key, record = b"record/" + found["witness-id"].encode(), msgpack.packb(["cluster", 2, 7, "store", "n1"])
    with Wire(f"127.0.0.1:{WITNESS_PORT}", file) as wire:
        empty, revision = wire.ok("r", ["get", key])
        assert empty == b""
        compares = [["revision", "=", revision, key], ["version", ">", 0, key]]
        request = [0, 0, 0, "txn", compares, [["put", key, record, 0], ["get", key]], [["get", key]]]
        for expected in (True, False):
            _, succeeded, answers = wire.ok("w", request)
            assert [succeeded, *answers[-1][:3]] == [expected, key, record, revision + 1]
        assert wire.ask("w", [0, 0, 0, "put", key, b""])[0] == "refused"
        command("remove", "shop1")
        assert wire.ask("r", ["get", key])[0] == "denied"
    command("remove", "shop1", code=1)


@pytest.mark.quick
def test_store_remembers_its_renunciation_its_closed_record_and_its_divergence(tmp_path):
    expected = json.loads((SEVENTH / "survivor/expected.json").read_text())
    witness_id = settings((SAMPLE / "survived").read_text())["witness-id"]
    thaw(SEVENTH / "survivor/n2", tmp_path)
    with closing(Store(tmp_path, "n2")) as store:
        environment = Environment(("n1", "n2"), 1_500, log_version=LOG_VERSION, witness=witness_id)
        local = ReplicaState(store.recovered, "test", environment)
    assert local.committed_members.witness == witness_id and local.committed_members.replaces
    witness = Witness(local, Pair(local, Peers(local)))
    assert witness.renounced_number == expected["renounced"]
    assert witness.problem() is None  # and not that the record is still open to n1
    assert [*local.recorded_divergence] == expected["diverged"]
    assert Divergence(local, 0).reason.code is Code.DIVERGED_EARLIER
