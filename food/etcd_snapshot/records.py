"""The names of etcd's buckets, its revision keys, and the protobuf encoding of its records."""

from __future__ import annotations

from struct import Struct

from food.etcd_snapshot.pages import CorruptFile

KEYS, LEASES, META_BUCKET, AUTH, USERS, ROLES = b"key", b"lease", b"meta", b"auth", b"authUsers", b"authRoles"
COMPACTED = b"finishedCompactRev", b"scheduledCompactRev"  # keys in META_BUCKET
AUTH_ENABLED, AUTH_REVISION = b"authEnabled", b"authRevision"  # in AUTH
FOOD = b"food"  # a bucket that etcd keeps and ignores
MADE, TABLE, CLUSTER = FOOD_RECORDS = b"made", b"users", b"cluster"
REVISION_KEY = Struct(">qcq")  # a record's key in KEYS: the revision, "_", and a number within the revision
TOMBSTONE = b"t"  # the suffix of a revision key that marks a deletion
LEASE_NUMBER = Struct(">q")  # a record's key in LEASES

Row = tuple[bytes, bytes, int, int, int, int]  # key, value, revision, created, version, lease
Field = tuple[int, int | bytes]
Span = tuple[int, int]  # start and end offsets within a record

FIELDS_MAX = 15  # of a record without lists

_NUMBER, _BYTES = 0, 2  # protobuf's wire types. etcd's records have no others
_NOT_PROTOBUF = "a record is not valid etcd protobuf"


def _fields(record: bytes, count_max: int) -> list[tuple[int, int | Span]]:
    found: list[tuple[int, int | Span]] = []
    at, end = 0, len(record)
    try:
        while at < end:
            tag, number = record[at], record[at + 1]
            if tag > 127 or len(found) == count_max:  # no record has a field beyond the 15th
                raise CorruptFile(_NOT_PROTOBUF)
            at += 2
            if number > 127:
                number, shift = number & 127, 7
                while (byte := record[at]) > 127 and shift < 63:
                    number |= (byte & 127) << shift
                    at, shift = at + 1, shift + 7
                number |= byte << shift
                at += 1
                if number >> 64:
                    raise CorruptFile(_NOT_PROTOBUF)
            if tag & 7 == _NUMBER:
                found.append((tag >> 3, number - (number >> 63 << 64)))
            elif tag & 7 == _BYTES and number <= end - at:
                found.append((tag >> 3, (at, at + number)))
                at += number
            else:
                raise CorruptFile(_NOT_PROTOBUF)
    except IndexError:
        raise CorruptFile(_NOT_PROTOBUF) from None
    return found


def fields(record: bytes, count_max: int = FIELDS_MAX) -> list[Field]:
    """Decode a protobuf record into (field number, value) pairs, with signed 64-bit ints, or raise CorruptFile."""
    found = _fields(record, count_max)
    return [(number, value if isinstance(value, int) else record[value[0] : value[1]]) for number, value in found]


def as_bytes(value: int | bytes) -> bytes:
    if not isinstance(value, bytes):
        raise CorruptFile(_NOT_PROTOBUF)
    return value


def as_number(value: object) -> int:
    if not isinstance(value, int):
        raise CorruptFile(_NOT_PROTOBUF)
    return value


def parse_key_value(record: bytes) -> tuple[bytes, Span, int, int, int, int]:
    """Decode etcd's KeyValue record into (key, value offsets, mod revision, create revision, version, lease).

    A deletion's record has only the key. Raise CorruptFile if the record is malformed.
    """
    get = dict(_fields(record, FIELDS_MAX)).get
    key, value, revision, created = get(1, (0, 0)), get(5, (0, 0)), get(3, 0), get(2, 0)
    version, lease = get(4, 0), get(6, 0)
    if type(key) is not tuple or type(value) is not tuple:
        raise CorruptFile(_NOT_PROTOBUF)
    return record[key[0] : key[1]], value, as_number(revision), as_number(created), as_number(version), as_number(lease)


def pack_row(key: bytes, value: bytes, revision: int, created: int, version: int, lease: int) -> bytes:
    """Encode a row as a KeyValue record, byte for byte as etcd does, omitting an empty value and a zero lease."""
    return b"\x0a%b%b\x10%b\x18%b\x20%b%b%b%b" % (
        varint(len(key)),
        key,
        varint(created),
        varint(revision),
        varint(version),
        b"\x2a" + varint(len(value)) if value else b"",
        value,
        b"\x30" + varint(lease) if lease else b"",
    )


def pack_fields(*given: Field) -> bytes:
    return b"".join([
        bytes([number << 3]) + varint(value)
        if isinstance(value, int)
        else bytes([number << 3 | _BYTES]) + varint(len(value)) + value
        for number, value in given
    ])  # fmt: skip


def pack_lease(number: int, ttl_s: int) -> bytes:
    return b"\x08%b\x10%b" % (varint(number), varint(ttl_s))


def varint(number: int) -> bytes:
    """Encode a number as a protobuf varint. A negative number takes ten bytes."""
    if 0 <= number < 128:
        return number.to_bytes()
    number %= 2**64
    encoded = bytearray()
    while number > 127:
        encoded.append(number & 127 | 128)
        number >>= 7
    encoded.append(number)
    return bytes(encoded)
