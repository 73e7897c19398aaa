"""Both clients reach the store that their caller named, with the key that it named, and encrypted, or they fail."""

import asyncio
import os
import socket
import tempfile
from pathlib import Path

import pytest
import zmq
from support.fake_cluster import FakeCluster
from support.waiting import HANG_TIMEOUT_S

from food import Client, Unavailable, aio
from food.client.endpoints import local_socket
from food.client.key_file import format_key_file
from food.client.target import Target, resolve_target
from food.shared.security.curve import client_keys
from food.shared.security.encryption_keys import INSECURE, derive

OURS, THEIRS = (client_keys(derive(bytes([number]) * 64, "food", "the test")) for number in (1, 2))


def blocking_put(timeout_s=HANG_TIMEOUT_S, **target):
    with Client(timeout_s=timeout_s, **target) as client:
        return client.put("k", "v")


def asyncio_put(timeout_s=HANG_TIMEOUT_S, **target):
    async def run():
        async with aio.Client(timeout_s=timeout_s, **target) as client:
            return await client.put("k", "v")

    return asyncio.run(run())


both_clients = pytest.mark.parametrize("put", [blocking_put, asyncio_put])


@pytest.fixture
def dev(monkeypatch):
    """Provide a store where clients look for `food dev`. It has no keys."""
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as name:
        Path(name, "food/dev").mkdir(parents=True)
        monkeypatch.setenv("XDG_RUNTIME_DIR", name)
        for variable in ("FOOD_ENDPOINTS", "FOOD_KEY_FILE"):
            monkeypatch.delenv(variable, raising=False)
        with FakeCluster(1, [f"{name}/food/dev/client.sock"]) as cluster:
            yield cluster


def assert_refused(put, remedy, **target):
    with pytest.raises(Unavailable, match=remedy) as refused:
        put(**target)
    assert "no primary answered" not in str(refused.value), "it must not wait for the timeout"


def write_key_file(path, keys):
    path.touch(0o600)
    path.write_text(format_key_file(keys, "of the test"))
    return str(path)


def test_arguments_take_precedence_over_variables(dev):
    variables = {"FOOD_ENDPOINTS": "n1:1, n2:2", "FOOD_KEY_FILE": "inherited"}
    assert resolve_target(variables=variables) == Target(["n1:1", "n2:2"], None, "inherited")
    assert resolve_target(["n3:3"], None, "given", variables) == Target(["n3:3"], None, "given")
    assert resolve_target(None, "dev", None, variables) == Target(dev.endpoints, "dev", "inherited")
    assert resolve_target(variables={}) == Target(dev.endpoints)


@both_clients
@pytest.mark.parametrize("target", [{"endpoints": []}, {"endpoints": ""}, {"node_id": ""}, {"key_file": ""}])
def test_an_empty_argument_selects_no_default(dev, put, target):
    with pytest.raises(ValueError, match="leave"):
        put(**target)
    assert not dev.requests


@both_clients
@pytest.mark.parametrize("name", ["FOOD_ENDPOINTS", "FOOD_KEY_FILE"])
def test_an_empty_variable_selects_no_default(dev, put, name, monkeypatch):
    monkeypatch.setenv(name, "")
    with pytest.raises(ValueError, match=f"unset {name}"):
        put()
    assert not dev.requests


@both_clients
def test_a_client_without_a_key_sends_nothing_unless_it_chooses_plaintext(put, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.setattr("food.client.keyring.clones_on_machine", set)
    with FakeCluster(1) as listener:
        del os.environ["FOOD_KEY_FILE"]
        assert_refused(put, "foodctl client-key", endpoints=listener.endpoints)
        assert not listener.probes and not listener.requests
        assert put(endpoints=listener.endpoints, key_file=INSECURE) == 1


@both_clients
def test_a_local_daemon_without_keys_allows_plaintext(dev, put):
    with FakeCluster(1) as remote:
        del os.environ["FOOD_KEY_FILE"]
        assert put(endpoints=remote.endpoints) == 1


@both_clients
@pytest.mark.parametrize("keys", [THEIRS, None], ids=["other keys", "no keys"])
def test_a_unix_socket_of_another_cluster_than_the_key_files_gets_no_request(dev, put, keys, tmp_path):
    path = write_key_file(tmp_path / "key", OURS)
    dev.keys = keys
    assert_refused(put, "another cluster", key_file=path)
    assert not dev.requests
    dev.keys = OURS
    assert put(key_file=path) == 1


@both_clients
def test_a_client_without_a_key_waits_for_a_local_clone_that_is_down(put, monkeypatch, tmp_path):
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    monkeypatch.delenv("FOOD_KEY_FILE", raising=False)
    monkeypatch.setattr("food.client.keyring.clones_on_machine", lambda: {"food"})
    monkeypatch.setattr("food.client.retry.KEY_ERROR_AFTER_S", 0)
    with pytest.raises(Unavailable, match="no primary answered"):
        put(0.1, endpoints=["127.0.0.1:1"])


@pytest.mark.parametrize("client_class", [Client, aio.Client])
def test_each_daemon_at_a_unix_socket_is_compared_with_the_key_file(client_class, tmp_path):
    def finish(result):
        return runner.run(result) if asyncio.iscoroutine(result) else result

    key_file = write_key_file(tmp_path / "key", OURS)
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as directory, asyncio.Runner() as runner:
        endpoints = [f"{directory}/client.sock"]
        client = client_class(endpoints, key_file=key_file, timeout_s=HANG_TIMEOUT_S)
        try:
            for keys in (OURS, OURS, THEIRS, OURS):
                daemon = FakeCluster(1, endpoints)
                daemon.keys = keys
                with daemon:
                    if keys is OURS:
                        assert finish(client.get("k")) is None
                        continue
                    with pytest.raises(Unavailable, match="another cluster"):
                        finish(client.get("k"))
                    assert not daemon.requests
        finally:
            finish(client.close())


@pytest.mark.parametrize("names_key", [False, True])
def test_a_frozen_local_daemon_does_not_block_the_event_loop(names_key, monkeypatch, tmp_path):
    waits_ms, poll = [], zmq.Socket.poll
    monkeypatch.setattr(zmq.Socket, "poll", lambda socket, wait_ms: waits_ms.append(wait_ms) or poll(socket, wait_ms))
    monkeypatch.delenv("FOOD_KEY_FILE", raising=False)
    key_file = write_key_file(tmp_path / "key", OURS) if names_key else None
    with tempfile.TemporaryDirectory(prefix="food-", dir="/tmp") as directory, socket.socket(socket.AF_UNIX) as frozen:
        frozen.bind(f"{directory}/client.sock")
        frozen.listen()
        with pytest.raises(Unavailable):
            asyncio_put(0.3, endpoints=[frozen.getsockname(), "127.0.0.1:1"], key_file=key_file)
    assert 0 < max(waits_ms) <= 50


def test_food_dev_of_another_user_is_not_chosen(dev, monkeypatch, tmp_path):
    assert local_socket(None, str(tmp_path)) == dev.endpoints[0]
    monkeypatch.setattr(os, "geteuid", lambda: os.getuid() + 1)
    for node_id in (None, "dev"):
        with pytest.raises(Unavailable):
            local_socket(node_id, str(tmp_path))


@pytest.mark.parametrize("trace", ["run/food", "food.place"])
def test_food_dev_beside_a_stopped_clone_must_be_named(dev, monkeypatch, tmp_path, trace):
    monkeypatch.setattr("food.client.endpoints.STORE_LOCATION_FILE", f"{tmp_path}/{{}}.place")
    monkeypatch.setattr("food.client.endpoints.PACEMAKER_CIB", f"{tmp_path}/cib.xml")
    (tmp_path / trace).mkdir(parents=True)
    run_dir = f"{tmp_path}/run"
    with pytest.raises(Unavailable, match="--id dev or --id food"):
        local_socket(None, run_dir)
    assert local_socket("dev", run_dir) == dev.endpoints[0]
    (tmp_path / "cib.xml").write_text("<cib/>")  # the clone was deleted
    assert local_socket(None, run_dir) == dev.endpoints[0]
