"""Tests for the etcd snapshot reader, with files written by etcd and with damaged or malicious ones."""

import hashlib
import os
import struct
import tracemalloc
from contextlib import suppress

import pytest
from support.etcd_snapshots import SAMPLES, expected_rows, sample, sample_bytes

from food.etcd_snapshot import bolt_reader, reader, records
from food.etcd_snapshot.bolt_writer import count_pages, make_pages
from food.etcd_snapshot.pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    LEAF,
    LEAF_ELEMENT,
    META,
    PAGE_HEADER,
    CorruptFile,
    Meta,
)
from food.etcd_snapshot.reader import InvalidSnapshot, has_snapshot_magic, read
from food.etcd_snapshot.records import REVISION_KEY, pack_lease, pack_row

PAGE = 4096


@pytest.fixture
def reading(tmp_path):
    with open(tmp_path / "etcd.db", "w+b", buffering=0) as file:

        def run(data, **options):
            file.truncate(0)
            os.pwrite(file.fileno(), data, 0)
            return read(file, "etcd.db", **options)

        run.file = file
        yield run


def hashed(data):
    return bytes(data) + hashlib.sha256(data).digest()


def bolt(**buckets):
    """Build a bbolt file without a trailing hash. The alphabetically first bucket's tree starts at page 3."""
    items = {name.encode(): [(key, len(value), value) for key, value in pairs] for name, pairs in buckets.items()}
    return bytearray(b"".join(make_pages(items, None, count_pages(items))))


def place(revision, number=0):
    return REVISION_KEY.pack(revision, b"_", number)


def put(revision, key, value=b"v", lease=0):
    return place(revision), pack_row(key, value, revision, revision, 1, lease)


def with_pages(*pages, page_bytes=PAGE):
    """Build a bbolt file whose `key` bucket starts at page 3. Each page is (kind, element count, body)."""
    body = LEAF_ELEMENT.pack(1, 32, 3, 16) + LEAF_ELEMENT.pack(1, 35, 4, 32) + b"key" + BUCKET.pack(3, 0)
    root = LEAF, 2, body + b"meta" + BUCKET.pack(0, 0) + PAGE_HEADER.pack(0, LEAF, 0, 0)
    meta = META, 0, Meta(0xED0CDAED, 2, page_bytes, 0, 2, 0, 0, 3 + len(pages), 1).pack()
    made = [
        PAGE_HEADER.pack(n, kind, count, 0) + data for n, (kind, count, data) in enumerate([meta, meta, root, *pages])
    ]
    return bytearray(b"".join(page.ljust(page_bytes, b"\0") for page in made))


def branch(*children):
    return BRANCH, len(children), b"".join(BRANCH_ELEMENT.pack(0, 0, child) for child in children)


def leaf(key, value):
    return LEAF, 1, LEAF_ELEMENT.pack(0, 16, len(key), len(value)) + key + value


@pytest.mark.parametrize("name", SAMPLES)
def test_sample_matches_what_etcd_reported(name, tmp_path):
    path, said = sample(name, tmp_path)
    with open(path, "rb") as file:
        found = read(file, name)
        assert list(found.rows()) == list(found.rows()) == expected_rows(said)
    assert list(found.sizes()) == [(row[0], len(row[1]), row[5]) for row in expected_rows(said)]
    assert (found.revision, found.keys) == (said["revision"], len(said["rows"]))
    assert found.leases == {int(number): ttl_s for number, ttl_s in said["leases"].items()}
    assert found.auth_enabled == said.get("auth_enabled", False)
    assert found.has_hash == (name != "copied-3.5")
    assert found.digest == (path.read_bytes()[-32:] if found.has_hash else hashed(path.read_bytes())[-32:])
    users = {name.decode(): (user.password[:7], [*map(bytes.decode, user.roles)]) for name, user in found.users.items()}
    assert users == {
        name: (b"$2a$10$" if user["password"] else b"", user["roles"]) for name, user in said.get("users", {}).items()
    }
    roles = {name.decode(): [[k, a.decode(), b.decode()] for k, a, b in role] for name, role in found.roles.items()}
    assert roles == said.get("roles", {})


def test_file_is_read_from_current_position(reading):
    reading.file.seek(7)
    assert reading(b"before " + sample_bytes("compacted-3.4")).revision == 20


def test_larger_page_size_is_supported(reading):
    assert reading(hashed(with_pages(leaf(*put(2, b"k")), page_bytes=65536))).keys == 1


def test_a_key_whose_lease_is_missing_has_none(reading):
    lease = struct.pack(">q", -5), pack_lease(-5, 60)
    found = reading(hashed(bolt(key=[put(2, b"a", lease=-5), put(3, b"b", lease=6)], lease=[lease], meta=[])))
    assert [row[5] for row in found.rows()] == [-5, 0]


def test_other_meta_page_is_used_if_one_is_damaged(reading):
    data = with_pages(leaf(*put(2, b"k")))
    data[40] ^= 1
    assert reading(data).keys == 1
    data[PAGE + 40] ^= 1
    with pytest.raises(InvalidSnapshot, match="meta pages"):
        reading(data)


def test_truncation_or_bit_flip_is_refused(reading):
    data = sample_bytes("history-auth-3.5")
    for size in [*range(0, len(data), 1024), *range(32, len(data), PAGE)[:-1], len(data) - 1]:
        with suppress(InvalidSnapshot):
            assert not reading(data[:size]).has_hash  # foodctl refuses that without --no-hash
    for at in [*range(0, len(data), 997), len(data) - 1]:
        with pytest.raises(InvalidSnapshot):
            reading(data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :])
    with pytest.raises(InvalidSnapshot, match="30,000 of 53,248"):
        reading(data[:30_000])
    with pytest.raises(InvalidSnapshot, match="appended"):
        reading(data + b"\n")


def test_other_files_are_named_as_such(reading):
    assert has_snapshot_magic(sample_bytes("copied-3.5")[:20])
    for data in (b"", b'{"kind": "food backup 1", "revision": 3}\n', bolt(things=[(b"a", b"b")])):
        with pytest.raises(InvalidSnapshot, match=r"etcd\.db is not"):
            reading(data)


def test_a_big_endian_snapshot_is_named_as_such(reading):
    data = struct.pack(">QHHIIII", 0, 4, 0, 0, 0xED0CDAED, 2, 4096).ljust(16_384, b"\0")
    assert has_snapshot_magic(data[:20]), "or foodctl would read it as a backup of food's own"
    with pytest.raises(InvalidSnapshot, match=r"etcd\.db.* big-endian"):
        reading(data)


def changed(data, at, new):
    data[at : at + len(new)] = new
    return data


EMPTY = LEAF, 0, b""
HOSTILE = {
    "page 3 .*twice": with_pages(branch(3)),
    "page 4 .*twice": with_pages(branch(4, 4), EMPTY),
    "page 5 .*twice": changed(with_pages(branch(4, 5), EMPTY, EMPTY), 4 * PAGE + 12, b"\1"),
    "32": with_pages(*(branch(n + 1) for n in range(3, 40)), EMPTY),
    "children": with_pages(branch()),
    "page 1,.* range": with_pages(branch(1)),
    "page 18,446.* range": with_pages(branch(2**64 - 1)),
    "page 3 .*header": changed(with_pages(EMPTY), 3 * PAGE + 12, b"\xff\xff\xff\xff"),
    "page 4 .*header": changed(with_pages(branch(4), EMPTY), 4 * PAGE, b"\7"),
    "leaf": with_pages((16, 0, b"")),
    "elements": with_pages((LEAF, 65_535, b"")),
    "overlap": with_pages((LEAF, 1, LEAF_ELEMENT.pack(0, 0, 17, 0))),
    "exceed": with_pages((LEAF, 1, LEAF_ELEMENT.pack(0, 16, 17, 2**32 - 1))),
    "order": bolt(key=[put(3, b"a"), put(2, b"a")], meta=[]),
    "a malformed revision": bolt(key=[(place(2) + b"x", b"")], meta=[]),
    "malformed revision": bolt(key=[], meta=[(b"finishedCompactRev", place(-1))]),
    "revision 2 ": bolt(key=[(place(2), put(3, b"a")[1])], meta=[]),
    "revision 3 ": bolt(key=[put(3, b"")], meta=[]),
    "revision 4 ": bolt(key=[(place(4), pack_row(b"a", b"", 4, 4, 0, 0))], meta=[]),
    "record.* protobuf": bolt(key=[(place(2), b"\x0a\x7fk")], meta=[]),
    "not valid.* protobuf": bolt(key=[(place(2), b"\x10" + b"\xff" * 99)], meta=[]),
    "valid.* protobuf": bolt(key=[(place(2), b"\x08\x01")], meta=[]),
    "protobuf": bolt(key=[(place(2), b"\x10\x01" * 99)], meta=[]),
    "ID": bolt(key=[], meta=[], lease=[(bytes(8), pack_lease(0, 5))]),
    "authEnabled": bolt(key=[], meta=[], auth=[(b"authEnabled", b"\2")]),
    "readwrite": bolt(key=[], meta=[], authRoles=[(b"r", b"\x12\x02\x08\x03")]),
}


@pytest.mark.parametrize("why", HOSTILE)
def test_a_hostile_file_with_a_right_hash_is_refused(reading, why):
    with pytest.raises(InvalidSnapshot, match=f"^etcd.db .*damaged.*{why}"):
        reading(hashed(HOSTILE[why]))


@pytest.mark.parametrize(
    ("module", "limit", "value", "why"),
    [
        (reader, "FILE_BYTES_MAX", PAGE, "larger"),
        (reader, "INDEX_BYTES_MAX", 500, "keys"),
        (reader, "LEASES_MAX", 1, "leases"),
        (reader, "AUTH_BYTES_MAX", 300, "users"),
        (bolt_reader, "LEAF_BYTES_MAX", PAGE, "longer"),
    ],
)
def test_limits(reading, monkeypatch, module, limit, value, why):
    monkeypatch.setattr(module, limit, value)
    with pytest.raises(InvalidSnapshot, match=why):
        reading(sample_bytes("history-auth-3.5"))


def test_values_and_deleted_keys_take_no_memory(reading, monkeypatch):
    monkeypatch.setattr(reader, "INDEX_BYTES_MAX", 300 * 210)
    changes = []
    for revision in range(2, 1002, 2):
        key = b"%d" % revision
        changes += [put(revision, key, bytes(20_000))]
        changes += [(place(revision + 1) + b"t", b"\x0a%c%b" % (len(key), key))] * (revision % 4 == 0)
    data = hashed(bolt(key=changes, meta=[]))
    tracemalloc.start()
    try:
        assert sum(1 for _ in reading(data).rows()) == 250
        assert tracemalloc.get_traced_memory()[1] < len(data) / 4
    finally:
        tracemalloc.stop()


def test_a_file_that_changes_is_refused(reading):
    data = hashed(bolt(key=[put(2, b"k", b"value")], meta=[]))
    found = reading(data)
    os.pwrite(reading.file.fileno(), b"V", data.index(b"value"))
    with pytest.raises(InvalidSnapshot, match="changed"):
        list(found.rows())
    with pytest.raises(InvalidSnapshot, match="changed"):
        reading(data, progress=lambda done, total: reading.file.truncate(PAGE))


def test_a_field_of_another_type_is_refused():
    with pytest.raises(CorruptFile):
        records.parse_key_value(records.pack_fields((1, b"key"), (3, b"no revision")))
    with pytest.raises(CorruptFile):
        records.as_bytes(7)
