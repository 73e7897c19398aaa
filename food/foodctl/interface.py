"""What all commands of foodctl have in common: whom they ask, how they read what was typed, and how they answer."""

from __future__ import annotations

import argparse
import json
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Any

from food.client.client import Client
from food.client.keys import TIMEOUT_S
from food.client.text import display_text, escape_line, printable
from food.foodctl.endpoints import resolve_endpoints
from food.foodctl.messages import warn
from food.shared.codec import short_repr

NOT_FOUND, USAGE, UNAVAILABLE, OUTCOME_UNKNOWN, COMPARE, REFUSED, INTERRUPTED = 1, 2, 3, 4, 5, 6, 130
SWITCHOVER_S = 60.0
STANDARD_STREAM = "-"  # in place of a file or a value


def make_client(options: argparse.Namespace) -> Client:
    endpoints, key_file = resolve_endpoints(options.endpoints, options.id, options.key_file)
    return Client(endpoints, timeout_s=options.timeout or TIMEOUT_S, node_id=options.id, key_file=key_file)


def write_private_file(path: str | None, text: str) -> None:
    """To a new file that only its owner can read, or to standard output."""
    if path in (None, STANDARD_STREAM):
        print(text, end="")
        return
    with open(os.open(str(path), os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w", encoding="utf-8") as file:
        file.write(text)


def standard_input() -> IO[bytes]:
    if sys.stdin is None:
        raise ValueError("- means standard input, which is closed")
    return sys.stdin.buffer


def print_result(options: argparse.Namespace, text: str | list[str], fields: dict[str, Any]) -> None:
    """`text` is one line, or a list of lines. Whatever it quotes cannot add a line, or steer the terminal."""
    lines = [text] if isinstance(text, str) else text
    print(json.dumps(fields) if options.output == "json" else "\n".join(map(escape_line, lines)))


def report_error(options: argparse.Namespace, text: str, code: int, **fields: Any) -> int:
    if options.output == "json":
        print(json.dumps({"error": text, "code": code, **fields}))
    else:
        warn(text)
    return code


@contextmanager
def defer_signals(*numbers: signal.Signals) -> Iterator[list[int]]:
    """Ctrl-C, or whichever signals these are, takes effect after the block. The list shows whether one has come."""
    came: list[int] = []
    before = {number: signal.signal(number, lambda caught, _: came.append(caught)) for number in numbers}
    try:
        yield came
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    if came:
        raise KeyboardInterrupt


def argument_bytes(argument: str) -> bytes:
    """The bytes that were typed, even if they are not valid UTF-8."""
    return argument.encode("utf-8", "surrogateescape")


def as_json(value: Any, levels: int = 8) -> Any:
    """Something that a server sent, in a form that JSON can represent."""
    if isinstance(value, dict) and levels:
        return {printable(name): as_json(part, levels - 1) for name, part in value.items()}
    if isinstance(value, list | tuple) and levels:
        return [as_json(part, levels - 1) for part in value]
    if value is None or isinstance(value, str | int | float):
        return value
    return display_text(value) if isinstance(value, bytes) else short_repr(value)
