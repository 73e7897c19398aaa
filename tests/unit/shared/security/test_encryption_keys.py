"""Tests that the CURVE keys are derived from the cluster's secret, and are never printed by accident."""

from __future__ import annotations

import subprocess
import sys

import pytest

from food.shared.security.curve import client_keys
from food.shared.security.encryption_keys import DaemonKeys, derive, hkdf

# RFC 5869, appendix A.1 to A.3: secret, salt, info, output.
VECTORS = (
    (
        "0b" * 22,
        "000102030405060708090a0b0c",
        "f0f1f2f3f4f5f6f7f8f9",
        "3cb25f25faacd57a90434f64d0362f2a2d2d0a90cf1a5a4c5db02d56ecc4c5bf34007208d5b887185865",
    ),
    (
        bytes(range(0x50)).hex(),
        bytes(range(0x60, 0xB0)).hex(),
        bytes(range(0xB0, 0x100)).hex(),
        "b11e398dc80327a1c8e7f78c596a49344f012eda2d4efad8a050cc4c19afa97c59045a99cac7827271cb41c65e590e09da3275600c2f09b8"
        "367793a9aca3db71cc30c58179ec3e87c14c01d5c1f3434f1d87",
    ),
    (
        "0b" * 22,
        "",
        "",
        "8da4e775a563c18f715f802a063c5a31b8a11f5c5ee1879ec3454e5f3c738d2d9d201395faa4b61a96c8",
    ),
)
SECRET = bytes(range(64))


@pytest.mark.parametrize(("secret", "salt", "info", "output"), VECTORS)
def test_hkdf_is_that_of_rfc_5869(secret: str, salt: str, info: str, output: str) -> None:
    found = hkdf(bytes.fromhex(secret), bytes.fromhex(salt), bytes.fromhex(info), len(output) // 2)
    assert found.hex() == output


def test_every_node_derives_the_same_keys_and_each_purpose_has_its_own() -> None:
    one, same = derive(SECRET, "food", "/a"), derive(SECRET, "food", "/b")
    assert (one.node, one.client, one.name) == (same.node, same.client, same.name)
    others = [derive(SECRET, "other", "/a"), derive(SECRET[1:], "food", "/a")]
    found = [key for keys in (one, *others) for key in (keys.node, keys.client)]
    assert len(set(found)) == 6 and all(len(key) == 32 for key in found)
    assert len({keys.name for keys in (one, *others)}) == 3
    assert not any(one.name in key.hex() for key in found), "the name tells nothing of the keys"


def test_the_derivation_is_pinned() -> None:
    """If it changed, nodes of two versions could not connect to each other."""
    keys = derive(SECRET, "food", "/a")
    assert (keys.node.hex(), keys.client.hex(), keys.name) == (
        "65ad7c66c96729a9651408473b9c35e68eef3874fbc0d75ce3b2cbe3bac6f318",
        "e48d05079bbc0c442724f95a2934ff28649cfec170a84c81f90e09b1a394b507",
        "4bbe7491",
    )


def test_printing_the_keys_does_not_show_them() -> None:
    keys = derive(SECRET, "food", "/a")
    for shown in (repr(keys), str(keys), f"{keys}", repr(client_keys(keys))):
        assert keys.node.hex() not in shown and repr(keys.node) not in shown and keys.client.hex() not in shown


def test_the_guardian_passes_all_keys_to_its_daemon() -> None:
    keys = derive(SECRET, "food", "/a")
    back = DaemonKeys.of_packet(keys.packet())
    assert all(getattr(keys, name) == getattr(back, name) for name in DaemonKeys.__slots__)


def test_the_guardian_loads_the_hash_functions_only_when_it_needs_them() -> None:
    code = "import sys, food.guardian.__main__; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    bare = subprocess.run([sys.executable, "-c", "import sys; print(*sys.modules)"], capture_output=True, text=True)
    assert not ({"hmac", "hashlib", "_hashlib"} & set(done.stdout.split())) - set(bare.stdout.split())
