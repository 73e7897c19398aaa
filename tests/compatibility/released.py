"""Shared helpers for the compatibility tests: the samples, a node with their secret, and a raw protocol client."""

import json
import lzma
import shutil
from pathlib import Path

import msgpack
import zmq
from support.real_node import ADDRESS, RealNode
from support.waiting import HANG_TIMEOUT_S
from zmq.utils import z85

SAMPLES = Path(__file__).parent / "samples"
FIRST, SECOND, THIRD = SAMPLES / "979db28", SAMPLES / "6071b96", SAMPLES / "5bac40c"  # the releases
FOURTH, FIFTH = SAMPLES / "adb15033", SAMPLES / "72604ee4"  # 0.3.0 and 0.4.0
SIXTH = SAMPLES / "90f67a72"  # 0.5.0
SEVENTH = SAMPLES / "b6b34c25"  # 0.6.0
EIGHTH = SAMPLES / "30898588"  # 0.7.0
NINTH = SAMPLES / "4bd77a8f"  # 0.8.0
TENTH = SAMPLES / "0846dc93"  # 0.9.0
ELEVENTH = SAMPLES / "e3503b8b"  # 0.10.0
TWELFTH = SAMPLES / "5837e3a7"  # 0.11.0
THIRTEENTH = SAMPLES / "20f0875f"  # 0.12.0
PREVIOUS_SAMPLE = SAMPLES / "71263989"  # the only one with interface.json and names.json
ANSWER_MS = int(HANG_TIMEOUT_S * 1000)


class SampleNode(RealNode):
    """A node that uses the secret from which the samples' key files were derived.

    `keys` maps each release to a usable copy of its key file.
    """

    def __init__(self, directory, port):
        super().__init__(directory)
        self.endpoint, self.socket = f"{ADDRESS}:{port + 2}", str(self.run_dir / "client.sock")
        self.keys = {release: private(release / "client.key", directory / release.name) for release in (FIRST, SECOND)}
        secret = private(SECOND / "secret", directory / "released-secret")
        self.environment |= {"OCF_RESKEY_key_file": secret, "OCF_RESKEY_port": str(port)}
        # A busy machine must not count as a failure.
        self.environment |= {"OCF_RESKEY_watchdog_ms": "30000", "OCF_RESKEY_CRM_meta_timeout": str(ANSWER_MS)}


def private(source, copy):
    """Copy a key file with mode 0600, and return the copy's path.

    git does not preserve such modes, and food refuses world-readable keys.
    """
    shutil.copyfile(source, copy)
    copy.chmod(0o600)
    return str(copy)


class Wire:
    """A client that shares no code with food."""

    def __init__(self, endpoint, key_file=None, kind=zmq.DEALER):
        self.context, self.number = zmq.Context(), 0
        self.socket = self.context.socket(kind)
        self.socket.rcvtimeo = ANSWER_MS
        if key_file:
            keys = dict(line.split() for line in Path(key_file).read_text().splitlines() if line[0] != "#")
            secret = z85.encode(bytes.fromhex(keys["client-secret"]))
            self.socket.curve_serverkey = z85.encode(bytes.fromhex(keys["server-public"]))
            self.socket.curve_secretkey, self.socket.curve_publickey = secret, zmq.curve_public(secret)
        self.socket.connect(f"ipc://{endpoint}" if endpoint.startswith("/") else f"tcp://{endpoint}")

    def ask(self, kind, body, number=None):
        """Send a request and return (code, result)."""
        self.number += 1
        number = self.number if number is None else number
        self.socket.send(msgpack.packb([number, kind, msgpack.packb(body) if kind == "w" else body]))
        answered, code, result = msgpack.unpackb(self.socket.recv())
        assert answered == number
        return code, result

    def ok(self, kind, body):
        code, result = self.ask(kind, body)
        assert code == 0, (body, code, result)
        return result

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.context.destroy(linger=0)


def has(found, **fields):
    """Assert that `found` has each field with the given value or type, and return it. Extra fields are allowed."""
    for name, wanted in fields.items():
        assert name in found, (name, found)
        assert (type(found[name]) if isinstance(wanted, type) else found[name]) == wanted, (name, found)
    return found


def thaw(frozen, directory):
    """Unpack the compressed files of a sample's store into a directory."""
    directory.mkdir(parents=True, exist_ok=True)
    for path in frozen.iterdir():
        (directory / path.stem).write_bytes(lzma.decompress(path.read_bytes()))


def in_hex(found):
    return json.loads(json.dumps(found, default=bytes.hex))
