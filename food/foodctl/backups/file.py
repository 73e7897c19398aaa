"""Read and write food's backup format.

The file has one JSON object per line: a header, the users and roles, the leases, then each key with all its fields, and
finally a checksum of all preceding lines. The checksum covers the lines as foodctl writes them, in UTF-8 with LF. A
file therefore stays valid if an editor or a transfer changes its line endings, Unicode encoding or blank lines.

Earlier releases wrote three other formats (stored-formats.md). In those, only a key with a lease has the fields
`created` and `version`. Any other key is read as created at its revision, which keeps the one order that the file has.

Files are written and read in chunks, so they may have any size.

Stored format: the backup file, with the header `food backup 4`.
"""

from __future__ import annotations

import base64
import codecs
import json
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from hashlib import blake2b
from itertools import chain, islice, starmap
from json.encoder import encode_basestring, encode_basestring_ascii
from typing import IO, Any, NamedTuple

from food.client.errors import FoodError
from food.client.retry import KEY_BYTES_MAX, VALUE_BYTES_MAX, Request, check
from food.client.users import NO_USERS, Users, parse_users
from food.shared.files.text_file import format_size
from food.shared.plurals import pluralize
from food.shared.wire.codec import pack, unpack
from food.shared.wire.queries import ROW_KEY, ROW_VALUE

KIND = "food backup 4"
KIND_WITHOUT_USERS, KIND_WITHOUT_LEASES = "food backup 1", "food backup 2"  # the first lacks the leases, too
KINDS = KIND_WITHOUT_USERS, KIND_WITHOUT_LEASES, "food backup 3", KIND
USERS_BYTES_MAX = 1024 * 1024  # twice the servers' limit
FIRST_LINE_BYTES_MAX = 1_000 + 6 * KEY_BYTES_MAX  # the rest is for a prefix
LINE_BYTES_MAX = 10 * 1024 * 1024  # JSON takes up to six bytes for each byte of a key and its value
LINE_LEASES = 16_000
READ_BYTES = 64 * 1024
LINE = b'{"key": "%b", "value": "%b", "revision": %d, "created": %d, "version": %d}\n'
PLAIN = bytes(range(32, 127)).translate(None, b'"\\')  # what JSON does not escape
BLANKS = b" \t"

Pair = tuple[bytes, bytes]  # a key and its value
SavedKey = tuple[Any, ...]  # key, value, revision, created, version and lease


class InvalidBackup(FoodError):
    """The file is not a backup, or a damaged one."""


class BackupHeader(NamedTuple):
    """The first line of a backup."""

    revision: int
    keys: int
    made: str
    cluster: str = ""  # the ID of the cluster that had the keys, if it is known
    prefix: str = ""  # the file has only the keys with this prefix, as a command line gives it

    @property
    def created_s(self) -> float:
        """The backup's creation time, as a Unix timestamp."""
        return datetime.fromisoformat(self.made).timestamp()

    @property
    def is_valid(self) -> bool:
        """Whether the fields have their types and ranges. Raises ValueError if `made` is no time."""
        if [*map(type, self)] != [int, int, str, str, str]:
            return False
        return min(self.revision, self.keys) >= 0 and datetime.fromisoformat(self.made).tzinfo is not None


def json_field(name: str, data: bytes) -> dict[str, str]:
    """Return {name: text} for UTF-8 data, and {name_base64: encoded} for any other bytes."""
    try:
        return {name: data.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def _data(row: dict[str, str], name: str) -> bytes:
    """Return the bytes of the field `name` in a parsed backup line, which holds them as text or as `<name>_base64`."""
    return row[name].encode() if name in row else base64.b64decode(row[f"{name}_base64"])


class Writer:
    """A streaming writer of a backup file. Call `finish` to append the checksum."""

    def __init__(
        self, file: IO[bytes], header: BackupHeader, users: Users = NO_USERS, leases: Sequence[Sequence[int]] = ()
    ):
        """Write the lines before the keys. `leases` has the ID and the TTL in ms of each lease."""
        self._file = file
        self._checksum = blake2b(digest_size=16)
        # Escape non-ASCII text only for a terminal, which would interpret control characters. In a file, grep must find
        # every key.
        self._quoted = encode_basestring_ascii if file.isatty() else encode_basestring
        self._write(_line({"kind": KIND, **header._asdict()}))
        self._write(_line({"users_base64": base64.b64encode(pack(users.for_loading())).decode()}))
        leases = sorted(map(tuple, leases))
        for start in range(0, len(leases) or 1, LINE_LEASES):
            end = start + LINE_LEASES
            self._write(_line({"leases": leases[start:end]} | ({"more": True} if end < len(leases) else {})))

    def add(self, rows: Sequence[Sequence[Any]]) -> None:
        """Write (key, value, revision, created, version, lease) rows to the backup, one JSON object per line.

        The lines are formatted by hand, because json.dumps gives the same output many times more slowly.
        """
        if not rows:
            return
        keys, values, revisions, created, versions, leases = zip(*rows, strict=True)
        if not any(leases) and (plain_keys := _escaped(keys)) and (plain_values := _escaped(values)):
            parts = chain.from_iterable(zip(plain_keys, plain_values, revisions, created, versions, strict=True))
            self._write(LINE * len(rows) % tuple(parts))
        else:
            self._write("".join(starmap(self._format_row, rows)).encode())

    def finish(self) -> None:
        self._file.write(_last_line(self._checksum.hexdigest()))
        self._file.flush()

    def _format_row(self, key: bytes, value: bytes, revision: int, created: int, version: int, lease: int) -> str:
        numbers = f'"revision": {revision}, "created": {created}, "version": {version}'
        if lease:
            numbers += f', "lease": {lease}'
        return f"{{{self._field('key', key)}, {self._field('value', value)}, {numbers}}}\n"

    def _field(self, name: str, data: bytes) -> str:
        """Format a key or value as a JSON member: `"name": "text"` if it is UTF-8, else `"name_base64": "..."`."""
        try:
            return f'"{name}": {self._quoted(data.decode())}'
        except UnicodeDecodeError:
            return f'"{name}_base64": "{base64.b64encode(data).decode()}"'

    def _write(self, lines: bytes) -> None:
        self._checksum.update(lines)
        self._file.write(lines)


def _escaped(texts: Sequence[bytes]) -> Sequence[bytes] | None:
    """Escape a list of byte strings for use inside JSON strings, in one fast pass.

    Return None if any of them contains a byte other than printable ASCII or a newline.
    """
    joined = b"\0".join(texts)
    special = joined.translate(None, PLAIN)
    if len(special) < len(texts):  # only the separators are special
        return texts
    if special.translate(None, b'"\\\n') != bytes(len(texts) - 1):
        return None
    return joined.replace(b"\\", b"\\\\").replace(b'"', b'\\"').replace(b"\n", b"\\n").split(b"\0")


def _line(fields: dict[str, Any]) -> bytes:
    return json.dumps(fields).encode() + b"\n"


def _last_line(checksum: str) -> bytes:
    return _line({"checksum": checksum})


def _saved_keys(rows: list[dict[str, Any]], leases: Mapping[int, int]) -> list[SavedKey]:
    """Convert parsed lines to keys. Raise ValueError, LookupError, TypeError or AttributeError if one is invalid."""
    try:
        keys, values = [row["key"].encode() for row in rows], [row["value"].encode() for row in rows]
    except KeyError:
        keys, values = [_data(row, "key") for row in rows], [_data(row, "value") for row in rows]
    revisions = [row["revision"] for row in rows]
    created = [row.get("created", row["revision"]) for row in rows]
    versions = [row.get("version", 1) for row in rows]
    lease_ids = [row.get("lease", 0) for row in rows]
    if {*map(type, chain(revisions, created, versions, lease_ids))} != {int}:
        raise ValueError("a number has another type")
    if not {*lease_ids} - {0} <= leases.keys():
        raise ValueError("a lease is not listed")
    return [*zip(keys, values, revisions, created, versions, lease_ids, strict=True)]


def _is_within_limits(keys: list[SavedKey]) -> bool:
    return all(0 < len(row[ROW_KEY]) <= KEY_BYTES_MAX and len(row[ROW_VALUE]) <= VALUE_BYTES_MAX for row in keys)


def _plain_keys(lines: list[bytes], leases: Mapping[int, int]) -> list[SavedKey] | None:
    """Parse the lines of a backup's keys in one JSON call, which is three times as fast as one by one.

    Return None if any line is blank, malformed or over a size limit. The caller then parses each line separately.
    """
    try:
        rows = json.loads(b"".join([b"[", b"\n,".join(lines), b"]"]).decode())  # a string cannot span a newline
        keys = _saved_keys(rows, leases)
    except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
        return None
    return keys if len(keys) == len(lines) and _is_within_limits(keys) else None


class Reader:
    """A streaming reader of a backup, starting at the file's current position.

    Raises InvalidBackup if the file is damaged. Each non-blank line is also written to `copy`, stripped of surrounding
    blanks, in UTF-8 and with an LF ending.
    """

    def __init__(self, file: IO[bytes], name: str, copy: IO[bytes] | None = None):
        self._name, self._copy = name, copy
        self._checksum = blake2b(digest_size=16)
        self._number = 0  # number of the last line read
        self._line_bytes_max = FIRST_LINE_BYTES_MAX
        self._chunks = self._split(file)
        self._unread: Iterator[bytes] = iter(())  # lines of the last chunk
        kind, self.header = self._parse_header(self._next())
        self._line_bytes_max = LINE_BYTES_MAX
        self.users = NO_USERS if kind == KIND_WITHOUT_USERS else self._users(self._next())
        self.leases: dict[int, int] = {}  # each one's TTL in ms, by ID
        has_more_leases = kind not in (KIND_WITHOUT_USERS, KIND_WITHOUT_LEASES)
        while has_more_leases:
            has_more_leases = self._add_leases(self._next())

    @property
    def digest(self) -> str:
        """The checksum of the lines read so far. After the last chunk, it identifies the file's contents."""
        return self._checksum.hexdigest()

    def chunks(self) -> Iterator[list[SavedKey]]:
        """Yield the keys in chunks, and verify the checksum after the last one."""
        done = 0
        while done < self.header.keys:
            lines = self._take(self.header.keys - done)
            if not lines:
                raise self._damaged(f"the backup file ends after {done:,} of {pluralize(self.header.keys, 'key')}")
            keys = _plain_keys(lines, self.leases) or self._keys(lines)
            done += len(keys)
            yield keys
        expected = _last_line(self._checksum.hexdigest())
        if (last := self._next()) != expected:
            raise self._damaged("its checksum does not match" if last else "its last line, the checksum, is missing")
        if self._next():
            raise self._damaged(f"line {self._number:,} comes after the checksum, which must end the backup")

    def _keys(self, lines: list[bytes]) -> list[SavedKey]:
        """Parse the lines of keys that were just read, one by one, so that an error can name its line."""
        keys = []
        for number, line in enumerate(lines, self._number - len(lines) + 1):
            if not line:
                continue
            try:
                [saved] = _saved_keys([json.loads(line.decode())], self.leases)
            except UnicodeDecodeError:
                raise self._damaged(
                    f"line {number:,} is not UTF-8: was the backup file converted to another encoding?"
                ) from None
            except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
                raise self._damaged(f"line {number:,} of the backup is not a key with its value") from None
            if not _is_within_limits([saved]):
                error = check(Request("w", "put", saved[:2]))
                raise InvalidBackup(f"{self._name} cannot be restored: line {number:,}: {error}")
            keys.append(saved)
        return keys

    def _add_leases(self, line: bytes) -> bool:
        """Add the leases of one line, and return whether another such line follows."""
        with suppress(ValueError, LookupError, TypeError, RecursionError):
            fields = json.loads(line)
            leases = dict(fields["leases"])
            if {*map(type, chain(leases, leases.values()))} <= {int}:
                self.leases |= leases
                return "more" in fields
        raise self._damaged(f"line {self._number:,} should hold the backup's leases, but is malformed")

    def _users(self, line: bytes) -> Users:
        try:
            return parse_users(unpack(base64.b64decode(json.loads(line)["users_base64"]), USERS_BYTES_MAX))
        except (ValueError, LookupError, TypeError, RecursionError, FoodError):
            raise self._damaged(
                f"line {self._number:,} should hold the backup's users and roles, but is malformed"
            ) from None

    def _parse_header(self, line: bytes) -> tuple[str, BackupHeader]:
        if not line:
            raise InvalidBackup(f"{self._name} is not a backup: it is empty")
        try:
            match json.loads(line):
                case {"kind": str(kind)} if kind not in KINDS and re.fullmatch(r"food backup \d+", kind):
                    raise InvalidBackup(
                        f'{self._name} has the format "{kind}", and this foodctl reads up to "{KINDS[-1]}": use the'
                        " foodctl that wrote it, or a newer one"
                    )
                case {"kind": kind} as fields if kind in KINDS:
                    header = BackupHeader(**{name: fields[name] for name in fields.keys() - {"kind"}})
                    if header.is_valid:
                        return kind, header
        except (ValueError, TypeError, RecursionError):
            pass
        if line.startswith(tuple(b'{"kind": "%b"' % kind.encode() for kind in KINDS)):
            raise self._damaged("the backup's first line was changed or cut off, and is not a valid header")
        raise self._no_backup()

    def _next(self) -> bytes:
        """Return the next non-blank line, without surrounding blanks and ending in LF, or b"" at end of file."""
        while lines := self._take(1):
            if lines[0]:
                return lines[0] + b"\n"
        return b""

    def _take(self, most: int) -> list[bytes]:
        """Read and checksum up to `most` lines. Return them stripped, including blank ones, or [] at the end."""
        lines = [*islice(self._unread, min(most, READ_BYTES))]
        if not lines:
            self._unread = iter(next(self._chunks, ()))
            lines = [*islice(self._unread, min(most, READ_BYTES))]
        if lines and len(lines[0]) >= self._line_bytes_max:  # only the first line can span several reads
            raise self._too_long()
        self._number += len(lines)
        lines = [line.strip(BLANKS) for line in lines]
        clean = b"\n".join([*filter(None, lines), b""])
        self._checksum.update(clean)
        if self._copy:
            self._copy.write(clean)
        return lines

    def _split(self, file: IO[bytes]) -> Iterator[list[bytes]]:
        """Read the file in blocks, and yield the list of lines that each block completes.

        JSON values contain no raw CR or LF, so either one ends a line.
        """
        partial_line, after_cr = bytearray(), False
        for chunk in self._as_utf8(file):
            rest = chunk.removeprefix(b"\n") if after_cr else chunk
            after_cr = chunk.endswith(b"\r")
            if end := max(rest.rfind(b"\n"), rest.rfind(b"\r")) + 1:
                lines, partial_line = b"".join([partial_line, rest[:end]]).splitlines(), bytearray()
                yield lines
            partial_line += rest[end:]
            if len(partial_line) > self._line_bytes_max:
                raise self._too_long()
        if partial_line:
            yield [bytes(partial_line)]

    def _as_utf8(self, file: IO[bytes]) -> Iterator[bytes]:
        chunk = file.read(READ_BYTES)
        encoding = json.detect_encoding(chunk)
        decoder = None if encoding.startswith("utf-8") else codecs.getincrementaldecoder(encoding)("replace")
        chunk = chunk.removeprefix(codecs.BOM_UTF8)
        while chunk:
            yield decoder.decode(chunk).encode() if decoder else chunk
            chunk = file.read(READ_BYTES)

    def _too_long(self) -> InvalidBackup:
        if self._line_bytes_max == FIRST_LINE_BYTES_MAX:
            return self._no_backup()
        return self._damaged(f"line {self._number + 1:,} is longer than the limit of {format_size(LINE_BYTES_MAX)}")

    def _no_backup(self) -> InvalidBackup:
        return InvalidBackup(
            f'{self._name} is not a backup: its first line does not say "food backup". Give the text that `foodctl'
            " backup` wrote; if it was compressed or encrypted since, unpack it first"
        )

    def _damaged(self, how: str) -> InvalidBackup:
        return InvalidBackup(f"{self._name} is damaged or incomplete: {how}; copy it again, or use another backup")
