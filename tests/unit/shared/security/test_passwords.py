"""Tests for password hashing and verification."""

import hashlib

import pytest
from support.etcd_snapshots import sample

from food.etcd_snapshot.reader import read
from food.shared.security import passwords


@pytest.mark.parametrize("scrypt", [True, False])
def test_only_the_password_matches_its_salted_hash(scrypt, monkeypatch):
    if not scrypt:
        monkeypatch.delattr(hashlib, "scrypt")
    stored = passwords.hash_password(b"secret")
    assert stored.startswith(passwords.SCRYPT if scrypt else passwords.PBKDF2) and b"secret" not in stored
    assert passwords.verify_password(b"secret", stored) and not passwords.verify_password(b"secret\0x", stored)
    assert not scrypt or stored != passwords.hash_password(b"secret")


@pytest.mark.parametrize("stored", [b"", b"$scrypt-30-8-1$00$00"])
def test_nothing_matches_without_a_known_hash(stored):
    assert not passwords.verify_password(b"", stored)


@pytest.fixture
def from_etcd(tmp_path):
    """Return etcd's bcrypt hash of the password "rootpw"."""
    with sample("history-auth-3.5", tmp_path)[0].open("rb") as file:
        return read(file, "it").users[b"root"].password


def test_a_hash_of_bcrypt_matches_its_password(from_etcd):
    assert passwords.verify_password(b"rootpw", from_etcd)
    assert not any(passwords.verify_password(wrong, from_etcd) for wrong in (b"rootpw\0", b"rootpw" * 170))
    assert not passwords.verify_password(b"rootpw", b"$2a$31" + from_etcd[6:]), "that would take days"


def test_a_machine_without_bcrypt_says_so(from_etcd, monkeypatch):
    monkeypatch.setattr(passwords, "LIBCRYPT", ["libnothing.so"])
    with pytest.raises(OSError, match="libxcrypt"):
        passwords.verify_password(b"rootpw", from_etcd)
