"""Encoding and decoding of etcd's messages, in protobuf and JSON.

A decoded message is a dict with all of its fields. An absent field has its default: 0, "", b"", False, an empty tuple,
or None for a message. The tables below mirror etcd's .proto files, without the fields and messages that food does not
use. Unknown fields are ignored, as in protobuf and etcd's JSON API.
"""

from __future__ import annotations

import re
from binascii import Error as Base64Error
from binascii import a2b_base64, b2a_base64
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from decimal import Decimal
from functools import lru_cache, partial
from typing import Any

from food.etcd_snapshot.records import varint
from food.gateway.proto.key_values import (
    KeyValues,
    PagedKeyValues,
    ResponsesToGets,
    encode_key_values,
    to_json_key_value,
)
from food.shared.wire.queries import ROW_KEY, ROW_REVISION, ROW_VALUE, Row

Message = dict[str, Any]

ITEMS_MAX = 100_000  # fields and list items per message: each costs CPU time, even if it has few bytes
VARINTS_KEPT = 1_000  # every response contains the cluster and member IDs, which are slow to encode
RANGES = {"int64": range(-(2**63), 2**63), "uint64": range(2**64), "uint32": range(2**32)}
RANGES["int32"] = range(-(2**31), 2**31)
FLOAT_EXACT_MAX = 2**53
FIELD_NUMBER_MAX = 2**29 - 1
DIGITS, DECIMAL = re.compile(r"-?[0-9]+"), re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
URL_SAFE = bytes.maketrans(b"-_", b"+/")
ENUMS = {
    "SortOrder": ("NONE", "ASCEND", "DESCEND"),
    "SortTarget": ("KEY", "VERSION", "CREATE", "MOD", "VALUE"),
    "CompareResult": ("EQUAL", "GREATER", "LESS", "NOT_EQUAL"),
    "CompareTarget": ("VERSION", "CREATE", "MOD", "VALUE", "LEASE"),
    "FilterType": ("NOPUT", "NODELETE"),
    "EventType": ("PUT", "DELETE"),
    "PermissionType": ("READ", "WRITE", "READWRITE"),
    "AlarmAction": ("GET", "ACTIVATE", "DEACTIVATE"),
    "AlarmType": ("NONE", "NOSPACE", "CORRUPT"),
}
DEFAULTS = {"int64": 0, "uint64": 0, "uint32": 0, "bool": False, "bytes": b"", "string": ""}

# Each line is a message: its name, and "number name type" of each field. An asterisk means "repeated".
TABLES = """
Empty:
KeyValue: 1 key bytes, 2 create_revision int64, 3 mod_revision int64, 4 version int64, 5 value bytes, 6 lease int64
Event: 1 type EventType, 2 kv KeyValue, 3 prev_kv KeyValue
ResponseHeader: 1 cluster_id uint64, 2 member_id uint64, 3 revision int64, 4 raft_term uint64
HeaderOnly: 1 header ResponseHeader
HealthCheckRequest: 1 service string
HealthCheckResponse: 1 status uint32

RangeRequest: 1 key bytes, 2 range_end bytes, 3 limit int64, 4 revision int64, 5 sort_order SortOrder, \
 6 sort_target SortTarget, 7 serializable bool, 8 keys_only bool, 9 count_only bool, 10 min_mod_revision int64, \
 11 max_mod_revision int64, 12 min_create_revision int64, 13 max_create_revision int64
RangeResponse: 1 header ResponseHeader, 2 kvs KeyValue*, 3 more bool, 4 count int64
RangeStreamResponse: 1 range_response RangeResponse
PutRequest: 1 key bytes, 2 value bytes, 3 lease int64, 4 prev_kv bool, 5 ignore_value bool, 6 ignore_lease bool
PutResponse: 1 header ResponseHeader, 2 prev_kv KeyValue
DeleteRangeRequest: 1 key bytes, 2 range_end bytes, 3 prev_kv bool
DeleteRangeResponse: 1 header ResponseHeader, 2 deleted int64, 3 prev_kvs KeyValue*
Compare: 1 result CompareResult, 2 target CompareTarget, 3 key bytes, 4 version int64, 5 create_revision int64, \
 6 mod_revision int64, 7 value bytes, 8 lease int64, 64 range_end bytes
RequestOp: 1 request_range RangeRequest, 2 request_put PutRequest, 3 request_delete_range DeleteRangeRequest, \
 4 request_txn TxnRequest
ResponseOp: 1 response_range RangeResponse, 2 response_put PutResponse, 3 response_delete_range DeleteRangeResponse, \
 4 response_txn TxnResponse
TxnRequest: 1 compare Compare*, 2 success RequestOp*, 3 failure RequestOp*
TxnResponse: 1 header ResponseHeader, 2 succeeded bool, 3 responses ResponseOp*
CompactionRequest: 1 revision int64, 2 physical bool

WatchRequest: 1 create_request WatchCreateRequest, 2 cancel_request WatchCancelRequest, 3 progress_request Empty
WatchCreateRequest: 1 key bytes, 2 range_end bytes, 3 start_revision int64, 4 progress_notify bool, \
 5 filters FilterType*, 6 prev_kv bool, 7 watch_id int64, 8 fragment bool
WatchCancelRequest: 1 watch_id int64
WatchResponse: 1 header ResponseHeader, 2 watch_id int64, 3 created bool, 4 canceled bool, 5 compact_revision int64, \
 6 cancel_reason string, 7 fragment bool, 11 events Event*

LeaseGrantRequest: 1 TTL int64, 2 ID int64
LeaseGrantResponse: 1 header ResponseHeader, 2 ID int64, 3 TTL int64, 4 error string
LeaseRequest: 1 ID int64, 2 keys bool
LeaseKeepAliveResponse: 1 header ResponseHeader, 2 ID int64, 3 TTL int64
LeaseTimeToLiveResponse: 1 header ResponseHeader, 2 ID int64, 3 TTL int64, 4 grantedTTL int64, 5 keys bytes*
LeaseStatus: 1 ID int64
LeaseLeasesResponse: 1 header ResponseHeader, 2 leases LeaseStatus*

Member: 1 ID uint64, 2 name string, 3 peerURLs string*, 4 clientURLs string*, 5 isLearner bool
MemberListResponse: 1 header ResponseHeader, 2 members Member*
StatusResponse: 1 header ResponseHeader, 2 version string, 3 dbSize int64, 4 leader uint64, 5 raftIndex uint64, \
 6 raftTerm uint64, 7 raftAppliedIndex uint64, 8 errors string*, 9 dbSizeInUse int64, 10 isLearner bool, \
 11 storageVersion string, 12 dbSizeQuota int64, 13 downgradeInfo DowngradeInfo
DowngradeInfo: 1 enabled bool, 2 targetVersion string
HashResponse: 1 header ResponseHeader, 2 hash uint32
HashKVRequest: 1 revision int64
HashKVResponse: 1 header ResponseHeader, 2 hash uint32, 3 compact_revision int64, 4 hash_revision int64
SnapshotResponse: 1 header ResponseHeader, 2 remaining_bytes uint64, 3 blob bytes, 4 version string
AlarmRequest: 1 action AlarmAction, 2 memberID uint64, 3 alarm AlarmType
AlarmMember: 1 memberID uint64, 2 alarm AlarmType
AlarmResponse: 1 header ResponseHeader, 2 alarms AlarmMember*

AuthStatusResponse: 1 header ResponseHeader, 2 enabled bool, 3 authRevision uint64
AuthenticateRequest: 1 name string, 2 password string
AuthenticateResponse: 1 header ResponseHeader, 2 token string
NameRequest: 1 name string
UserAddOptions: 1 no_password bool
UserAddRequest: 1 name string, 2 password string, 3 options UserAddOptions, 4 hashedPassword string
ChangePasswordRequest: 1 name string, 2 password string, 3 hashedPassword string
GrantRoleRequest: 1 user string, 2 role string
RevokeRoleRequest: 1 name string, 2 role string
UsersResponse: 1 header ResponseHeader, 2 users string*
RolesResponse: 1 header ResponseHeader, 2 roles string*
RoleRequest: 1 role string
Permission: 1 permType PermissionType, 2 key bytes, 3 range_end bytes
RoleResponse: 1 header ResponseHeader, 2 perm Permission*
GrantPermissionRequest: 1 name string, 2 perm Permission
RevokePermissionRequest: 1 role string, 2 key bytes, 3 range_end bytes

LockRequest: 1 name bytes, 2 lease int64
LockResponse: 1 header ResponseHeader, 2 key bytes
UnlockRequest: 1 key bytes
LeaderKey: 1 name bytes, 2 key bytes, 3 rev int64, 4 lease int64
CampaignRequest: 1 name bytes, 2 lease int64, 3 value bytes
CampaignResponse: 1 header ResponseHeader, 2 leader LeaderKey
ProclaimRequest: 1 leader LeaderKey, 2 value bytes
LeaderRequest: 1 name bytes
LeaderResponse: 1 header ResponseHeader, 2 kv KeyValue
ResignRequest: 1 leader LeaderKey
"""

# The field numbers of each message's oneof, of which at most one is set.
ONEOFS = {"RequestOp": range(1, 5), "WatchRequest": range(1, 4), "Compare": range(4, 9)}

VARINT, FIXED64, BYTES, GROUP, GROUP_END, FIXED32 = range(6)  # protobuf's wire types


class ResponseBatch(Message):
    """Several small responses of a stream, under the key "responses". Equal ones may be the same object."""


class InvalidMessage(ValueError):
    """The client's message cannot be decoded."""


@dataclass(frozen=True, slots=True)
class Field:
    name: str
    kind: str  # a name in DEFAULTS, in ENUMS, or of a message
    repeated: bool
    tag: bytes
    schema: Schema | None  # set if the field is a message
    shape: Callable[[Any], Any]  # converts one value to JSON
    number_of: Callable[[int], Any]  # converts a varint to the field's value
    oneof: Message | None  # if the field is in a oneof: the defaults of all fields in it


class Schema:
    """The fields of one message type, indexed by tag, number, name and JSON name."""

    def __init__(self, name: str):
        self.name = name
        self.by_tag: dict[int, Field] = {}
        self.by_number: dict[int, Field] = {}
        self.by_name: dict[str, Field] = {}
        self.by_json_name: dict[str, Field] = {}
        self.defaults: Message = {}
        self._oneof: Message = {}

    def add(self, number: int, name: str, kind: str) -> None:
        repeated, kind = kind.endswith("*"), kind.removesuffix("*")
        schema = None if kind in DEFAULTS or kind in ENUMS else _schema(kind)
        length_first = schema is not None or kind in ("bytes", "string")
        tag = number << 3 | (BYTES if length_first else VARINT)
        default = () if repeated else None if schema else DEFAULTS.get(kind, 0)
        shape = partial(to_json, schema) if schema else JSON_SHAPES.get(kind) or ENUMS[kind].__getitem__
        oneof = self._oneof if number in ONEOFS.get(self.name, ()) else None
        if oneof is not None:
            oneof[name] = default
        field = Field(name, kind, repeated, _varint(tag), schema, shape, NUMBERS.get(kind, _int32), oneof)
        self.by_tag[tag] = self.by_number[number] = self.by_name[name] = self.by_json_name[name] = field
        first, *others = name.split("_")
        self.by_json_name["".join([first, *map(str.capitalize, others)])] = field
        self.defaults[name] = default


SCHEMAS: dict[str, Schema] = {}


def _schema(name: str) -> Schema:
    return SCHEMAS.setdefault(name, Schema(name))


class ItemLimit:
    """A countdown of the fields and list elements that may still be decoded in one message.

    Without a limit, a huge message could block the gateway until the guardian (its supervisor) kills it.
    """

    left = ITEMS_MAX

    def take(self, items: int) -> None:
        self.left -= items
        if self.left < 0:
            raise InvalidMessage(f"the request exceeds the limit of {ITEMS_MAX} items (fields and list elements)")


# --- Protobuf ---


def _varint(number: int) -> bytes:
    """Encode a number as a protobuf varint.

    The bits above the lowest seven are cached, because successive revisions mostly share them.
    """
    if 0 <= number < 0x80:
        return SMALL[number]
    return SMALL[number & 0x7F | 0x80] + _cached_varint(number >> 7) if number > 0 else _cached_varint(number)


_cached_varint = lru_cache(VARINTS_KEPT)(varint)
SMALL = [bytes([number]) for number in range(0x100)]


def decode(schema: Schema, data: bytes, begin: int = 0) -> Message:
    """Decode the protobuf message that starts at offset `begin`. Raises InvalidMessage."""
    try:
        return _decode(schema, data, begin, len(data), ItemLimit(), None)
    except (IndexError, UnicodeDecodeError, RecursionError):
        raise InvalidMessage(f"{schema.name} cannot be decoded: invalid protobuf data") from None


def _decode(schema: Schema, data: bytes, at: int, end: int, limit: ItemLimit, message: Message | None) -> Message:
    """Decode the protobuf message in data[at:end], and return it.

    If `message` is given, it is an earlier occurrence of the same field, and the new fields are merged into it. `limit`
    bounds the number of fields. The data is read in place, because a copy for each nesting level could take gigabytes.
    """
    message, by_tag = message or schema.defaults.copy(), schema.by_tag
    while at < end:
        limit.left -= 1
        if limit.left < 0:
            limit.take(0)
        tag = data[at]
        at += 1
        if tag >= 0x80:
            tag, at = _read_varint(data, at - 1)
        field = by_tag.get(tag)
        if field is None:
            at = _decode_other_field(schema, tag, data, at, limit, message)
            continue
        value: Any = data[at]  # a number, or the length of what follows
        at += 1
        if value >= 0x80:
            value, at = _read_varint(data, at - 1)
        if tag & 7 == VARINT:
            value = field.number_of(value)
        else:
            begin, at = at, at + value
            if at > end:
                raise IndexError
            if field.schema:
                value = _decode(field.schema, data, begin, at, limit, None if field.repeated else message[field.name])
            else:
                value = data[begin:at] if field.kind == "bytes" else data[begin:at].decode()
        if field.repeated:
            message[field.name] = values = message[field.name] or []
            values.append(value)
        else:
            if field.oneof:  # the last field of a oneof wins
                message |= field.oneof
            message[field.name] = value
    if at > end:
        raise IndexError
    return message


def _decode_other_field(schema: Schema, tag: int, data: bytes, at: int, limit: ItemLimit, message: Message) -> int:
    """Decode a packed list of numbers into `message`, or skip an unknown field, and return the offset after it.

    Raises InvalidMessage if a known field has the wrong wire type.
    """
    field = schema.by_number.get(tag >> 3)
    if field is None:
        return _skip(tag, data, at, limit)
    if tag & 7 != BYTES or not field.repeated:  # as in etcd; ignoring the field would change the request's meaning
        raise InvalidMessage(f"{schema.name}: the field {field.name} has the wrong protobuf wire type")
    size, at = _read_varint(data, at)
    end = at + size
    message[field.name] = values = message[field.name] or []
    while at < end:
        limit.take(1)
        value, at = _read_varint(data, at)
        values.append(field.number_of(value))
    if at > end:
        raise IndexError
    return end


def _skip(tag: int, data: bytes, at: int, limit: ItemLimit) -> int:
    wire_type = tag & 7
    if not 0 < tag >> 3 <= FIELD_NUMBER_MAX:
        raise IndexError
    if wire_type in (VARINT, BYTES):
        value, at = _read_varint(data, at)
        return at + value if wire_type == BYTES else at
    if wire_type in (FIXED64, FIXED32):
        return at + (8 if wire_type == FIXED64 else 4)
    while wire_type == GROUP:
        limit.take(1)
        inner, at = _read_varint(data, at)
        if inner == tag - GROUP + GROUP_END:
            return at
        at = _skip(inner, data, at, limit)
    raise IndexError


def _read_varint(data: bytes, at: int) -> tuple[int, int]:
    byte = data[at]
    if byte < 0x80:
        return byte, at + 1
    value, shift = byte & 0x7F, 7
    while True:
        at += 1
        byte = data[at]
        value |= (byte & 0x7F) << shift
        if byte < 0x80:
            return value & (2**64 - 1), at + 1
        shift += 7
        if shift > 63:
            raise IndexError


def _int32(value: int) -> int:
    return (value + 2**31) % 2**32 - 2**31


NUMBERS: dict[str, Callable[[int], Any]] = {  # by kind, from a varint. An enum is an int32
    "int64": lambda value: value if value < 2**63 else value - 2**64,
    "uint64": int,
    "uint32": lambda value: value % 2**32,
    "bool": bool,
}


def _header(cluster_id: int = 0, member_id: int = 0, revision: int = 0, raft_term: int = 0) -> bytes:
    """Encode a ResponseHeader.

    This is special-cased for speed: every response has one, and usually only the revision changes.
    """
    before, after = _around_revision(cluster_id, member_id, raft_term)
    return b"%b\x18%b%b" % (before, _varint(revision), after) if revision else before + after


@lru_cache(4)
def _around_revision(cluster_id: int, member_id: int, raft_term: int) -> tuple[bytes, bytes]:
    schema = SCHEMAS["ResponseHeader"]
    return encode(schema, {"cluster_id": cluster_id, "member_id": member_id}), encode(schema, {"raft_term": raft_term})


def encode_put(header: Message, in_transaction: bool) -> bytes:
    """Encode a PutResponse as protobuf, or with `in_transaction`, the TxnResponse of a single successful put.

    The bytes equal those from the generic encoder. This is special-cased for speed, because most writes get such a
    response.
    """
    packed = _header(**header)
    if not in_transaction:
        return b"\x0a%c%b" % (len(packed), packed)
    size = len(revision := _varint(header["revision"]))
    return b"\x0a%c%b\x10\x01\x1a%c\x12%c\x0a%c\x18%b" % (len(packed), packed, size + 5, size + 3, size + 1, revision)


def encode_get(header: Message, rows: list[Row]) -> bytes:
    """Encode the RangeResponse for a single key as protobuf. `rows` has the key's row, if there is one.

    The bytes equal those from the generic encoder. This is special-cased for speed, because most reads get such a
    response.
    """
    packed = _header(**header)
    if not rows:
        return b"\x0a%c%b" % (len(packed), packed)
    (key_value,) = encode_key_values(rows)
    return b"\x0a%c%b\x12%b%b\x20\x01" % (len(packed), packed, _varint(len(key_value)), key_value)


def encode_header(header: Message) -> bytes:
    """Encode a response's `header` as a protobuf field."""
    packed = _header(**header)
    return b"\x0a%c%b" % (len(packed), packed)


def encode_renewal(response: Message) -> bytes:
    """Encode a LeaseKeepAliveResponse as protobuf.

    The bytes equal those from the generic encoder. This is special-cased for speed: a stream may have thousands.
    """
    lease_id, ttl_s = response["ID"], response["TTL"]
    if not (lease_id and ttl_s):  # defaults are not sent
        return encode(SCHEMAS["LeaseKeepAliveResponse"], response)
    packed = _header(**response["header"])
    return b"\x0a%c%b\x10%b\x18%b" % (len(packed), packed, _varint(lease_id), _varint(ttl_s))


def encode_event(row: Row, previous: Row | None) -> bytes:
    """Encode one of a WatchResponse's `events` as a protobuf field. A row without a value stands for a deletion.

    The bytes equal those from the generic encoder. This is special-cased for speed: every watched write needs it.
    """
    if row[ROW_VALUE] is None:
        key = row[ROW_KEY]
        deleted = b"\x0a%b%b\x18%b" % (_varint(len(key)), key, _varint(row[ROW_REVISION]))
        parts = [b"\x08\x01\x12", _varint(len(deleted)), deleted]
    else:
        (written,) = encode_key_values([row])
        parts = [b"\x12", _varint(len(written)), written]
    if previous:
        (before,) = encode_key_values([previous])
        parts += b"\x1a", _varint(len(before)), before
    return b"".join((b"\x5a", _varint(sum(map(len, parts))), *parts))


def encode(schema: Schema, message: Message) -> bytes:
    """Encode a message as protobuf."""
    parts: list[bytes] = []
    _encode(schema, message, parts)
    return b"".join(parts)


def _encode(schema: Schema, message: Message, parts: list[bytes]) -> int:
    """Append the encoding of a message to `parts`, and return its size.

    Nested messages are not joined, because that would copy their data once for each level. An object that repeats the
    one before it in a list is encoded only once: the writes of a transaction mostly have the same response.
    """
    size = 0
    by_name = schema.by_name
    for name, value in message.items():
        kind = type(value)
        if kind is not dict and not value:
            continue  # defaults are not sent
        field = by_name[name]
        if kind is int or kind is bool:
            encoded = field.tag + _varint(value)
        elif kind is KeyValues or kind is PagedKeyValues or kind is ResponsesToGets:
            items = value.encoded(field.tag)
            parts += items
            size += sum(map(len, items))
            continue
        elif name == "header":
            header = _header(**value)
            encoded = field.tag + SMALL[len(header)] + header
        elif field.schema:
            previous = None
            at = end = one_size = 0  # of the parts of `previous`
            for one in value if field.repeated else (value,):
                if one is previous:
                    parts += parts[at:end]
                else:
                    previous = one
                    at = len(parts)
                    parts.append(b"")  # for the tag and the length, which is not known yet
                    one_size = _encode(field.schema, one, parts)
                    parts[at] = prefix = field.tag + _varint(one_size)
                    one_size += len(prefix)
                    end = len(parts)
                size += one_size
            continue
        else:
            encoded = _encode_scalars(field, value if field.repeated else (value,))
        parts.append(encoded)
        size += len(encoded)
    return size


def _encode_scalars(field: Field, values: Iterable[Any]) -> bytes:
    parts: list[bytes] = []
    for value in map(str.encode, values) if field.kind == "string" else values:
        if isinstance(value, bytes):
            parts += field.tag, _varint(len(value)), value
        else:
            parts += field.tag, _varint(value)
    return b"".join(parts)


# --- JSON, as in etcd's gRPC gateway: bytes as base64, 64-bit numbers as strings, defaults omitted ---


def from_json(schema: Schema, given: Any, limit: ItemLimit | None = None) -> Message:
    """Convert a parsed JSON object into a message. Raises InvalidMessage."""
    limit = limit or ItemLimit()
    if type(given) is not dict:
        raise InvalidMessage(f"{schema.name} in the request must be a JSON object")
    message = schema.defaults.copy()
    for name, value in given.items():
        field = schema.by_json_name.get(name)
        if field is None or value is None:
            continue
        # Reject several operations in a oneof, since only one would be executed. A Compare may have several operands,
        # because its target selects one.
        if field.oneof and field.schema and any(message[other] is not None for other in field.oneof):
            raise InvalidMessage(f"{schema.name}: only one of {', '.join(field.oneof)} may be given")
        try:
            if not field.repeated:
                message[field.name] = _from_json(field, value, limit)
            elif type(value) is list:
                limit.take(len(value))
                message[field.name] = [_from_json(field, one, limit) for one in value]
            else:
                raise InvalidMessage(f"{schema.name}: {name} must be a list")
        except RecursionError:
            raise InvalidMessage(f"{schema.name}: {name} is nested too deeply") from None
        except (TypeError, ValueError, ArithmeticError) as error:
            if isinstance(error, InvalidMessage):
                raise
            raise InvalidMessage(f"{schema.name}: {name} must be {_expected(field)}") from None
    return message


def _from_json(field: Field, value: Any, limit: ItemLimit) -> Any:
    if field.schema:
        return from_json(field.schema, value, limit)
    if field.kind in ENUMS:
        return ENUMS[field.kind].index(value) if type(value) is str else _parse_integer(value, "int32")
    match field.kind:
        case "bytes":
            return _from_base64(value)
        case "string" | "bool":
            if type(value) is not type(DEFAULTS[field.kind]):
                raise ValueError
            if type(value) is str:
                value.encode()  # raises for a lone surrogate, which JSON can express
            return value
    return _parse_integer(value, field.kind)


def _from_base64(text: str) -> bytes:
    """Decode base64 in either alphabet, with or without padding, as protobuf's JSON mapping allows.

    Line breaks are ignored, because programs such as base64(1) add them.
    """
    try:
        return a2b_base64(text, strict_mode=True)
    except Base64Error:
        bare = text.encode().translate(URL_SAFE, b"\r\n")
        return a2b_base64(bare if bare.endswith(b"=") else bare + b"=" * (-len(bare) % 4), strict_mode=True)


def _parse_integer(value: Any, kind: str) -> int:
    """Convert a JSON number or numeric string to an integer of type `kind`. Raises ValueError.

    A large number with a decimal point or an exponent is rejected. It was a float and has lost digits, so it could be
    the ID of another lease.
    """
    if type(value) is str and DECIMAL.fullmatch(value):  # `int` would also take spaces, underscores and Arabic digits
        value = int(value) if DIGITS.fullmatch(value) else Decimal(value)
    if type(value) in (float, Decimal) and -FLOAT_EXACT_MAX < value < FLOAT_EXACT_MAX and value == round(value):
        value = round(value)
    if type(value) is not int or value not in RANGES[kind]:
        raise ValueError
    return value


def _expected(field: Field) -> str:
    if field.kind in ENUMS:
        return f"one of {', '.join(ENUMS[field.kind])}"
    if field.kind in RANGES:
        return f"a whole number ({field.kind}), written with digits only"
    return {"bytes": "a string in base64", "bool": "true or false"}.get(field.kind, f"a {field.kind}")


def to_json(schema: Schema, message: Message) -> Message:
    """Convert a message to a JSON-serializable dict, omitting default values."""
    found: Message = {}
    for name, value in message.items():
        kind = type(value)
        if kind is not dict and not value:
            continue
        field = schema.by_name[name]
        if not field.repeated:
            found[name] = field.shape(value)
        elif kind is KeyValues or kind is PagedKeyValues:
            found[name] = value.to_json()
        else:
            found[name] = _list_to_json(field, value)
    return found


def _list_to_json(field: Field, values: Iterable[Any]) -> list[Any]:
    """Convert a repeated field's values. As in `_encode`, a value that repeats the one before is converted once."""
    found = []
    previous = converted = None
    for value in values:
        if value is not previous:
            previous = value
            converted = field.shape(value)
        found.append(converted)
    return found


def event_to_json(row: Row, previous: Row | None) -> Message:
    """Return what `to_json` makes of a watch event, but faster. A row without a value stands for a deletion."""
    found: Message
    if row[ROW_VALUE] is None:
        key = b2a_base64(row[ROW_KEY], newline=False).decode()
        found = {"type": "DELETE", "kv": {"key": key, "mod_revision": str(row[ROW_REVISION])}}
    else:
        found = {"kv": to_json_key_value(row)}
    if previous:
        found["prev_kv"] = to_json_key_value(previous)
    return found


JSON_SHAPES: dict[str, Callable[[Any], Any]] = {
    "bytes": lambda value: b2a_base64(value, newline=False).decode(),
    "int64": str,
    "uint64": str,
    "uint32": int,
    "string": str,
    "bool": bool,
}


for _line in TABLES.strip().splitlines():
    _name, _, _fields = _line.partition(":")
    _message = _schema(_name)
    for _field in filter(None, _fields.split(",")):
        _number, _field_name, _kind = _field.split()
        _message.add(int(_number), _field_name, _kind)
