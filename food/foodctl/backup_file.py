"""The format of a backup file, and how it is read.

The file has one JSON object a line: first what the file is, then each key as `foodctl list --output json` shows it, and
last the checksum of all lines before. The checksum is that of the lines as foodctl writes them: UTF-8, ended by LF.
So a file still passes after an editor or a transfer has changed its line ends, its Unicode encoding or blank lines.

If there are users or roles, the file says KIND_WITH_USERS, and its second line has them: an older foodctl must not
restore the keys without them.

A file may have any size. Only one line is in memory at a time.
"""

from __future__ import annotations

import base64
import codecs
import json
import re
from collections.abc import Iterator
from datetime import datetime
from hashlib import blake2b
from typing import IO, Any, NamedTuple

from food.client.errors import FoodError
from food.client.retry import Request, check
from food.client.users import NO_USERS, Users, users_of
from food.shared.codec import pack, unpack
from food.shared.text_file import encoding_of, size_text

KIND, KIND_WITH_USERS = "food backup 1", "food backup 2"
KINDS = KIND, KIND_WITH_USERS
USERS_BYTES_MAX = 1024 * 1024  # twice what the servers take
FIRST_LINE_BYTES_MAX = 1_000
LINE_BYTES_MAX = 10 * 1024 * 1024  # JSON takes up to six bytes for each byte of a key and its value
READ_BYTES = 64 * 1024
BLANKS = b" \t"
UNPACKERS = {b"\x1f\x8b": "gzip", b"\xfd7zXZ": "xz", b"\x28\xb5\x2f\xfd": "zstd", b"BZh": "bzip2"}  # by magic number


class BadBackup(FoodError):
    """The file is not a backup, or a damaged one."""


class About(NamedTuple):
    """The first line of a backup."""

    revision: int
    keys: int
    made: str


def named(name: str, data: bytes) -> dict[str, str]:
    """{name: text}, or {name_base64: …} for bytes that are no text."""
    try:
        return {name: data.decode("utf-8")}
    except UnicodeDecodeError:
        return {f"{name}_base64": base64.b64encode(data).decode()}


def _data(row: dict[str, str], name: str) -> bytes:
    """What `named` was given."""
    return row[name].encode() if name in row else base64.b64decode(row[f"{name}_base64"])


class Writer:
    def __init__(self, file: IO[bytes], about: About, users: Users = NO_USERS):
        self._file = file
        self._checksum = blake2b(digest_size=16)
        # Elsewhere the text stays as it is, so that grep finds every key. A terminal would obey control characters.
        self._only_ascii = file.isatty()
        self._write({"kind": KIND if users.empty else KIND_WITH_USERS, **about._asdict()})
        if not users.empty:
            self._write({"users_base64": base64.b64encode(pack(users.for_loading())).decode()})

    def add(self, key: bytes, value: bytes, revision: int) -> None:
        self._write({**named("key", key), **named("value", value), "revision": revision})

    def finish(self) -> None:
        self._file.write(_last_line(self._checksum.hexdigest()))
        self._file.flush()

    def _write(self, line: dict[str, Any]) -> None:
        data = json.dumps(line, ensure_ascii=self._only_ascii).encode() + b"\n"
        self._checksum.update(data)
        self._file.write(data)


def _last_line(checksum: str) -> bytes:
    return json.dumps({"checksum": checksum}).encode() + b"\n"


class Reader:
    """Reads from where the file stands. Raises BadBackup. `copy` gets each line that was read, in its clean form."""

    def __init__(self, file: IO[bytes], name: str, copy: IO[bytes] | None = None):
        self._name, self._copy = name, copy
        self._checksum = blake2b(digest_size=16)
        self._number = 0  # of the line that was read last
        self._line_bytes_max = FIRST_LINE_BYTES_MAX
        self._lines = self._split(file)
        kind, self.about = self._about(self._next())
        self._line_bytes_max = LINE_BYTES_MAX
        self.users = self._users(self._next()) if kind == KIND_WITH_USERS else NO_USERS

    def writes(self) -> Iterator[Request]:
        """For each key, the request that restores it. The checksum is compared after the last one."""
        for done in range(self.about.keys):
            line = self._next()
            if not line:
                raise self._damaged(f"it ends after {done:,} of {self.about.keys:,} keys")
            yield self._write(line)
        expected = _last_line(self._checksum.hexdigest())
        if (last := self._next()) != expected:
            raise self._damaged("its checksum does not match" if last else "its last line, the checksum, is missing")
        if self._next():
            raise self._damaged(f"line {self._number:,} comes after the checksum")

    def _write(self, line: bytes) -> Request:
        try:
            row = json.loads(line.decode())
            request = Request("w", "cas", (_data(row, "key"), 0, _data(row, "value")))
        except UnicodeDecodeError:
            raise self._damaged(f"line {self._number:,} is not UTF-8: was it saved in another encoding?") from None
        except (ValueError, LookupError, TypeError, AttributeError, RecursionError):
            raise self._damaged(f"line {self._number:,} is not a key with its value") from None
        if error := check(request):
            raise BadBackup(f"{self._name} cannot be restored: line {self._number:,}: {error}")
        return request

    def _users(self, line: bytes) -> Users:
        try:
            return users_of(unpack(base64.b64decode(json.loads(line)["users_base64"]), USERS_BYTES_MAX))
        except (ValueError, LookupError, TypeError, RecursionError, FoodError):
            raise self._damaged(f"line {self._number:,} is not the table of users and roles") from None

    def _about(self, line: bytes) -> tuple[str, About]:
        if not line:
            raise BadBackup(f"{self._name} is not a backup: it is empty")
        try:
            match json.loads(line):
                case {"kind": str(kind)} if kind not in KINDS and re.fullmatch(r"food backup \d+", kind):
                    raise BadBackup(
                        f'{self._name} has the format "{kind}", and this foodctl reads up to "{KINDS[-1]}": use the'
                        " foodctl that wrote it, or a newer one"
                    )
                case {"kind": kind, "revision": int(revision), "keys": int(keys), "made": str(made)} if kind in KINDS:
                    if datetime.fromisoformat(made).tzinfo and min(revision, keys) >= 0:
                        return kind, About(revision, keys, made)
        except (ValueError, RecursionError):
            pass
        if line.startswith(tuple(b'{"kind": "%b"' % kind.encode() for kind in KINDS)):
            raise self._damaged("its first line was changed")
        raise self._no_backup()

    def _next(self) -> bytes:
        """The next line that is not blank, as foodctl has written it; empty at the end."""
        line = next(self._lines, b"")
        self._checksum.update(line)
        if self._copy:
            self._copy.write(line)
        return line

    def _split(self, file: IO[bytes]) -> Iterator[bytes]:
        """JSON has no raw CR or LF within a value, so each of them ends a line."""
        begun, after_cr = bytearray(), False
        for chunk in self._as_utf8(file):
            lines = (chunk.removeprefix(b"\n") if after_cr else chunk).splitlines(keepends=True)
            after_cr = chunk.endswith(b"\r")
            for line in lines:
                begun += line
                if len(begun) > self._line_bytes_max:
                    raise self._too_long()
                if line.endswith((b"\n", b"\r")):
                    self._number += 1
                    clean, begun = bytes(begun.strip(BLANKS + b"\r\n")), bytearray()
                    if clean:
                        yield clean + b"\n"
        self._number += 1
        if clean := bytes(begun.strip(BLANKS)):
            yield clean + b"\n"

    def _as_utf8(self, file: IO[bytes]) -> Iterator[bytes]:
        chunk = file.read(READ_BYTES)
        for magic, program in UNPACKERS.items():
            if chunk.startswith(magic):
                raise BadBackup(f"{self._name} is compressed: unpack it with {program} -dc, and pipe that to foodctl")
        encoding = encoding_of(chunk)
        decoder = None if encoding.startswith("utf-8") else codecs.getincrementaldecoder(encoding)("replace")
        chunk = chunk.removeprefix(codecs.BOM_UTF8)
        while chunk:
            yield decoder.decode(chunk).encode() if decoder else chunk
            chunk = file.read(READ_BYTES)

    def _too_long(self) -> BadBackup:
        if self._line_bytes_max == FIRST_LINE_BYTES_MAX:
            return self._no_backup()
        return self._damaged(f"line {self._number + 1:,} is longer than the limit of {size_text(LINE_BYTES_MAX)}")

    def _no_backup(self) -> BadBackup:
        return BadBackup(f'{self._name} is not a backup: its first line does not say "{KIND}"')

    def _damaged(self, how: str) -> BadBackup:
        return BadBackup(f"{self._name} is damaged or incomplete: {how}")
