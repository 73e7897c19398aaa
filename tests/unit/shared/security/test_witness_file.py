"""Tests for the witness file and the witness's address."""

import pytest

from food.shared.security.encryption_keys import ClientKeys, KeyUnusable
from food.shared.security.witness_file import WitnessFile, read_witness_file, split_address

SECRET = bytes(range(32))
TEXT = WitnessFile("ab" * 8, "::1", 10001, ClientKeys(bytes(32), SECRET)).format()


@pytest.mark.parametrize(
    ("text", "parts"),
    [
        ("host.example", ("host.example", None)),
        ("host:1", ("host", 1)),
        ("192.0.2.1:65535", ("192.0.2.1", 65535)),
        ("2001:db8::1", ("2001:db8::1", None)),
        ("[2001:db8::1]", ("2001:db8::1", None)),
        ("[2001:db8::1]:2", ("2001:db8::1", 2)),
    ],
)
def test_an_address_may_have_a_port(text, parts):
    assert split_address(text) == parts


@pytest.mark.parametrize("text", ["", ":1", "host:", "host:0", "host:65536", "a b", "tcp://host:1", "[host]:1", "*"])
def test_a_malformed_address_is_refused(text):
    with pytest.raises(ValueError, match="address"):
        split_address(text)


def test_a_file_survives_an_editor_and_newer_lines(tmp_path):
    (path := tmp_path / "file").touch(0o600)
    path.write_bytes(f"{TEXT}newer value\n".replace("\n", " \r\n").encode("utf-16"))
    assert read_witness_file(str(path)).format() == TEXT


@pytest.mark.parametrize(
    ("text", "mode"),
    [(TEXT, 0o644), ("", 0o600), (TEXT[:-3], 0o600), (TEXT.replace(":10001", ""), 0o600), (None, 0)]
    + [(TEXT.replace(line, ""), 0o600) for line in TEXT.splitlines()[1:]],
)
def test_an_unusable_file_is_named_and_its_secret_is_not(tmp_path, text, mode):
    path = tmp_path / "file"
    if text is not None:
        path.write_text(text)
        path.chmod(mode)
    with pytest.raises(KeyUnusable, match=str(path)) as error:
        read_witness_file(str(path))
    assert SECRET.hex()[:20] not in str(error.value)


def test_a_line_may_end_with_a_comment():
    file = WitnessFile.parse(TEXT.replace("\n", " # a remark\n") + TEXT)
    assert file.format() == WitnessFile.parse(TEXT.replace("\n", "\t#remark\n")).format() == TEXT
    assert not file.ambiguity


@pytest.mark.parametrize(
    ("text", "address_in_0_6_0"),
    [
        (f"{TEXT}address other:1\n", "other:1"),
        (f"{TEXT}address other:1 # moved\n", "[::1]:10001"),
        (f"{TEXT}address other :1\n", "[::1]:10001"),
        (f"client-secret {'1' * 64}\n{TEXT}", "[::1]:10001"),
        *((TEXT.replace("[::1]", host), f"{host}:10001") for host in ("192.168.001.010", "10.1.2", "0x7f.1", "10001")),
    ],
)
def test_an_ambiguous_file_is_refused_but_keeps_its_meaning_for_a_node(tmp_path, text, address_in_0_6_0):
    (path := tmp_path / "file").touch(0o600)
    path.write_text(text)
    with pytest.raises(KeyUnusable, match=str(path)) as error:
        read_witness_file(str(path))
    assert SECRET.hex()[:20] not in str(error.value)
    file = read_witness_file(str(path), may_be_ambiguous=True)
    assert file.ambiguity and (file.address, file.keys.secret) == (address_in_0_6_0, SECRET)
