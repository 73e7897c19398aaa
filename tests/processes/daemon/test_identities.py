"""Real daemons with authentication enabled: which user a request counts as, on each listener."""

import os
import subprocess
import sys
from contextlib import closing

import pytest
import zmq
from support.daemons import serving, wait_for_same_state
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, eventually

from food.client.channels import Channels, Settings
from food.client.errors import PermissionDenied, Unavailable
from food.client.key_file import format_key_file
from food.client.retry import Request
from food.client.target import Target
from food.shared.security.curve import client_keys, encrypt_connection, public_key_of
from food.shared.security.encryption_keys import ClientKeys
from food.shared.wire import credentials
from food.shared.wire.codec import pack, unpack

PORT = 21_700
ALICE = b"a" * 32
CHANGES = (
    ("add_user", "root", b""), ("grant_role", "root", "root"), ("add_user", "alice", b""), ("add_role", "app"),
    ("add_key", "alice", public_key_of(ALICE)), ("grant", "app", b"app/", b"app0", 2), ("grant_role", "alice", "app"),
    ("enable",), ("revoke_role", "shared", "root"),
)  # fmt: skip


class Caller:
    def __init__(self, endpoints, key_file=None):
        self.channels = Channels(Settings(Target(endpoints, None, key_file and str(key_file))))

    def __call__(self, kind, op, *args, credential=None, timeout_s=HANG_TIMEOUT_S):
        return self.channels.run(Request(kind, op, args, credential=credential), timeout_s)

    def may(self, key, credential=None):
        """Return True if access to the key is allowed, or the refusal's reason.

        Writes, reads and watches must agree.
        """
        found = set()
        for request in (("w", "put", key, b""), ("r", "get", key), ("s", "get", key), ("e", "", key, key + b"\0")):
            try:
                self(*request, credential=credential)
                found.add(True)
            except PermissionDenied as error:
                found.add(error.reason)
        (verdict,) = found
        return verdict

    def close(self):
        self.channels.close()


def key_file(cluster, secret):
    path = cluster.directory / f"{secret.hex()}.key"
    path.touch(0o600)
    path.write_text(format_key_file(ClientKeys(client_keys(cluster.keys).server, secret), "a test"))
    return path


@pytest.fixture(scope="module")
def cluster():
    """Provide a cluster with n1 as the primary.

    Root has created the users through n2's socket, and revoked all permissions of the shared key.
    """
    with serving(2, PORT) as made:
        del os.environ["FOOD_KEY_FILE"]  # the cluster set this, and restores the previous value
        with closing(Caller([made["n2"].socket_path])) as root:
            root("w", "auth", "add_role", ["first"])
            for change, *args in CHANGES:
                root("w", "auth", change, args)
        wait_for_same_state(made)
        yield made


@pytest.mark.parametrize("node", ["n1", "n2"])
def test_root_on_any_node_is_admitted_and_may_act_for_other_users(cluster, node):
    with closing(Caller([cluster[node].socket_path])) as root:
        assert root.may(b"secret") is True and root.may(b"secret", credentials.GATEWAY) is True
        assert [root.may(key, credentials.for_user("alice")) for key in (b"app/k", b"secret")] == [True, "permission"]
        assert root.may(b"app/k", credentials.for_user("alice", 1)) == "old_login"
        assert root.may(b"app/k", credentials.NOBODY) == "no_user"


@pytest.mark.parametrize("way", ["tcp", "the primary's socket", "a backup's socket"])
def test_key_maps_to_the_same_user_on_every_listener(cluster, way):
    endpoints = cluster.endpoints if way == "tcp" else [cluster["n1" if "primary" in way else "n2"].socket_path]
    with closing(Caller(endpoints, key_file(cluster, ALICE))) as alice:
        assert [alice.may(key) for key in (b"app/k", b"secret")] == [True, "permission"]
        with pytest.raises(PermissionDenied) as denied:
            alice("m", "survive")
        assert denied.value.detail == "needs_root"
    with closing(Caller(endpoints, key_file(cluster, cluster.keys.client))) as shared:
        assert shared.may(b"app/k") == "permission"


def test_credential_without_proof_grants_nothing(cluster):
    shared = Caller(cluster.endpoints, cluster.key_file)
    with closing(shared), closing(Caller(cluster.endpoints, key_file(cluster, ALICE))) as alice:
        for credential in (
            credentials.ROOT,
            credentials.GATEWAY,
            credentials.for_user("root"),
            credentials.for_key(cluster.keys.node),
            b"\xc1",
        ):
            assert (shared.may(b"app/k", credential), alice.may(b"secret", credential)) == ("no_user", "permission")


AS_ANOTHER_USER = """
import os, sys, zmq, zmq.backend, zmq.sugar
os.chdir(sys.argv[1]); os.setuid(65534)
socket = zmq.Context().socket(zmq.DEALER); socket.RCVTIMEO = 60_000; socket.connect("ipc://client.sock")
socket.send_multipart([*map(bytes.fromhex, sys.argv[2:])]); print(socket.recv().hex())
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="it becomes another user")
def test_socket_group_maps_to_the_user_shared(cluster):
    def ask(*frames):
        argv = [sys.executable, "-c", AS_ANOTHER_USER, cluster["n1"].run_dir, *(frame.hex() for frame in frames)]
        return unpack(bytes.fromhex(subprocess.check_output(argv, text=True)), 4096)[2]

    cluster["n1"].run_dir.chmod(0o755)
    (cluster["n1"].run_dir / "client.sock").chmod(0o666)
    get = pack([1, "r", ["get", b"secret"]])
    denied = ask(get)
    assert denied["reason"] == "permission" and "'shared'" in denied["text"]
    assert ask(credentials.frame(credentials.ROOT), get)["reason"] == "no_user"
    assert ask(pack([1, "k", None])).keys() == {"server", "secret"}


def test_revoked_key_stops_working_on_an_open_connection(cluster):
    secret = b"b" * 32
    with closing(Caller([cluster["n1"].socket_path])) as root:
        root("w", "auth", "add_key", ["alice", public_key_of(secret)])
        with closing(Caller(cluster.endpoints, key_file(cluster, secret))) as bob:
            assert bob.may(b"app/k") is True
            root("w", "auth", "remove_key", ["alice", public_key_of(secret)])
            wait_for_same_state(cluster)
            assert bob.may(b"app/k") == "permission"
            root("w", "auth", "disable", [])
            wait_for_same_state(cluster)
            assert bob.may(b"app/k") == bob.may(b"app/k", credentials.NOBODY) == "permission"
            root("w", "auth", "enable", [])
    late = Caller(cluster.endpoints, key_file(cluster, secret))

    def is_told() -> bool:
        with pytest.raises(Unavailable) as refused:
            late("r", "get", b"app/k", timeout_s=0.5)
        return "rejected" in str(refused.value)

    with closing(late):
        eventually("a new connection is refused with the reason", is_told)


def test_user_key_is_refused_on_the_peer_ports(cluster):
    with zmq.Context() as context, context.socket(zmq.SUB) as log:
        log.setsockopt(zmq.LINGER, 0)
        encrypt_connection(log, ClientKeys(client_keys(cluster.keys).server, ALICE))
        with log.get_monitor_socket(zmq.EVENT_HANDSHAKE_FAILED_AUTH) as events:
            log.connect(f"tcp://{cluster['n1'].address}:{PORT}")
            assert events.poll(HANG_TIMEOUT_MS)
            log.disable_monitor()
