"""Hashes of passwords."""

import hashlib

import pytest

from food.shared import passwords


@pytest.mark.parametrize("scrypt", [True, False])
def test_only_the_password_matches_its_salted_hash(scrypt, monkeypatch):
    if not scrypt:
        monkeypatch.delattr(hashlib, "scrypt")
    stored = passwords.hashed(b"secret")
    assert stored.startswith(passwords.SCRYPT if scrypt else passwords.PBKDF2) and b"secret" not in stored
    assert passwords.matches(b"secret", stored) and not passwords.matches(b"secret\0x", stored)
    assert not scrypt or stored != passwords.hashed(b"secret")


@pytest.mark.parametrize("stored", [b"", b"$scrypt-30-8-1$00$00"])
def test_nothing_matches_without_a_known_hash(stored):
    assert not passwords.matches(b"", stored)
