"""Marked keys and values, and the search for their marks in whatever food has written."""

import base64
import os
from pathlib import Path

# Each mark begins its key or value, so that it is also found in one that was cut short.
KEY_MARK, VALUE_MARK = "Qk7markedKey", "Zv3markedVal"


def marked_key(name):
    return f"{KEY_MARK}/{name}"


def marked_value():
    """Return a value that is unique, so that a test can flip a bit in its copies alone."""
    return f"{VALUE_MARK}-{os.urandom(16).hex()}"


def forms(mark):
    """Yield a mark as text, which its repr contains too, in hex, and in base64 at each of the three alignments."""
    data = mark.encode()
    yield from (mark, data.hex(), data.hex().upper())
    for skipped in range(3):
        yield base64.b64encode(data[skipped : skipped + 9]).decode()


def leaks(outputs):
    """Return "title: line" for each line with a mark in `outputs`, which maps titles to texts."""
    wanted = [*forms(KEY_MARK), *forms(VALUE_MARK)]
    lines = ((title, line) for title, text in outputs.items() for line in text.splitlines())
    return [f"{title}: {line[:400]}" for title, line in lines if any(form in line for form in wanted)]


def files_below(directory):
    """Return the text of each regular file below a directory, by path."""
    texts = {}
    for path in Path(directory).rglob("*"):
        try:
            if path.is_file() and not path.is_symlink():
                texts[str(path)] = path.read_text(errors="replace")
        except FileNotFoundError:  # a running node has removed it
            continue
    return texts


def dumps_memory(limits, coredump_filter):
    """Return whether a process with these files in /proc would dump its memory, to a file or to a program."""
    (soft,) = (line.split()[4] for line in limits.splitlines() if line.startswith("Max core file size"))
    return soft != "0" or int(coredump_filter, 16) != 0
