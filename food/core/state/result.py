"""The result of a command or query."""

from typing import Any, NamedTuple


class Result(NamedTuple):
    """The outcome of a command or query: status 0 and a value, or an error code and a map with a text."""

    status: int | str
    value: Any
