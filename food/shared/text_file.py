"""Reads the small files that people edit and copy, up to a stated size, however their editor or shell has saved them.

A byte order mark says which encoding a file has (Notepad writes one for UTF-8, PowerShell's `>` writes UTF-16). Without
one, it is UTF-8. Lines may end with LF, CRLF or CR.
"""

import codecs
import os
import stat

# UTF-32's little-endian mark begins with UTF-16's, so it comes first.
BYTE_ORDER_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)
CONFIG_BYTES_MAX = 1024 * 1024  # of a configuration file: food's, the unit's, or Corosync's
SAVE_AS_UTF8 = "save it as UTF-8"


class UnreadableFile(ValueError):
    """Why a file cannot be read. The caller adds what the file is for, and its name."""

    def __init__(self, text: str, number: int | None = None) -> None:
        super().__init__(text)
        self.errno = number  # if the system refused


def read_text(path: str, bytes_max: int, *, strict: bool = True) -> str:
    """The file's text, with LF as its line end. `strict` is that of `decode_text`. Raises Unreadable."""
    return decode_text(read_bytes(path, bytes_max)[0], strict=strict)


def read_bytes(path: str, bytes_max: int, *, pipe: bool = False) -> tuple[bytes, os.stat_result]:
    """The file's content and status. `pipe`: it is read only once, so it may be a pipe. Raises Unreadable."""
    try:
        # Without O_NONBLOCK, opening a named pipe would wait for a writer for ever.
        with open(path, "rb", opener=None if pipe else _without_waiting) as file:
            status = os.fstat(file.fileno())
            if stat.S_ISFIFO(status.st_mode) and not pipe:
                raise UnreadableFile("it is a pipe: use a regular file")
            data = file.read(bytes_max + 1) or b""
    except OSError as error:
        raise UnreadableFile(error.strerror or str(error), error.errno) from None
    if len(data) > bytes_max:
        raise UnreadableFile(f"it is larger than the limit of {format_size(bytes_max)}: is it the right file?")
    return data, status


def _without_waiting(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY)


def encoding_of(beginning: bytes) -> str:
    """The name of the codec for a file that begins with these bytes. That codec drops the byte order mark."""
    return next((name for mark, name in BYTE_ORDER_MARKS if beginning.startswith(mark)), "utf-8")


def decode_text(data: bytes, *, strict: bool = True) -> str:
    """Raises Unreadable. Not `strict`: only ASCII matters in this file, so a comment may have any encoding."""
    encoding = encoding_of(data)
    try:
        text = data.decode(encoding, "strict" if strict else "replace")
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        name = encoding.removesuffix("-sig").upper()
        raise UnreadableFile(f"line {line} is not {name} text: {SAVE_AS_UTF8}") from None
    if "\0" in text:
        raise UnreadableFile(f"it is binary, or UTF-16 without a byte order mark: if it is text, {SAVE_AS_UTF8}")
    return text.replace("\r\n", "\n").replace("\r", "\n")


def format_size(size: int) -> str:
    """A limit as the manual states it."""
    return f"{size / 2**20:g} MiB" if size >= 2**20 else f"{size / 2**10:g} KiB"
