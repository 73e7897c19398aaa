"""Read small, hand-edited text files up to a size limit, in whatever encoding an editor or shell saved them.

That is UTF-8, UTF-16 or UTF-32. Notepad writes a byte order mark for UTF-8, and PowerShell's `>` writes UTF-16. Lines
may end with LF, CRLF or CR.
"""

import io
import json
import os
import stat

CONFIG_BYTES_MAX = 1024 * 1024  # of a configuration file: food's, the unit's, or Corosync's
SAVE_AS_UTF8 = "save it as UTF-8"
BINARY = f"the file is binary: if it is text, {SAVE_AS_UTF8}"


class UnreadableFile(ValueError):
    """A file cannot be read. The message gives the reason; the caller adds the file's name and purpose."""

    def __init__(self, text: str, number: int | None = None) -> None:
        super().__init__(text)
        self.errno = number  # set if a system call failed


def read_text(path: str, bytes_max: int, *, strict: bool = True) -> str:
    """Read and decode a text file, with LF line endings. Raise UnreadableFile on failure.

    Unless `strict`, invalid bytes are replaced.
    """
    return decode_text(read_bytes(path, bytes_max)[0], strict=strict)


def read_bytes(path: str, bytes_max: int, *, pipe: bool = False) -> tuple[bytes, os.stat_result]:
    """Return a file's content and stat result. Raise UnreadableFile on failure, or if it exceeds `bytes_max`.

    Pass `pipe=True` to accept a pipe, if the file is read only once.
    """
    try:
        # Without O_NONBLOCK, opening a named pipe would wait for a writer forever.
        with open(path, "rb", opener=None if pipe else _open_nonblocking) as file:
            status = os.fstat(file.fileno())
            if stat.S_ISFIFO(status.st_mode) and not pipe:
                raise UnreadableFile("the file is a pipe: use a regular file")
            data = file.read(bytes_max + 1) or b""
    except OSError as error:
        raise UnreadableFile(error.strerror or str(error), error.errno) from None
    if len(data) > bytes_max:
        raise UnreadableFile(f"the file is larger than the limit of {format_size(bytes_max)}: is it the right file?")
    return data, status


def _open_nonblocking(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NONBLOCK | os.O_NOCTTY)


def decode_text(data: bytes, *, strict: bool = True) -> str:
    """Decode a text file's bytes, and normalize line endings to LF. Raise UnreadableFile if they are not text.

    Pass `strict=False` to replace invalid bytes, for files in which only ASCII matters and comments may use any
    encoding.
    """
    encoding = json.detect_encoding(data)
    is_guessed = encoding.endswith(("-be", "-le"))  # from NUL bytes, which a binary file has too
    try:
        text = io.TextIOWrapper(io.BytesIO(data), encoding, "strict" if strict or is_guessed else "replace").read()
    except UnicodeDecodeError as error:
        if is_guessed:
            raise UnreadableFile(BINARY) from None
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        name = encoding.removesuffix("-sig").upper()
        raise UnreadableFile(f"line {line} is not {name} text: {SAVE_AS_UTF8}") from None
    if "\0" in text:
        raise UnreadableFile(BINARY)
    return text


def format_size(size: int) -> str:
    """Format a byte count in KiB or MiB, as the manual states limits."""
    return f"{size / 2**20:g} MiB" if size >= 2**20 else f"{size / 2**10:g} KiB"
