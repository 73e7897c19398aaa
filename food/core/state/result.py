"""What a request is answered with."""

from typing import Any, NamedTuple


class Result(NamedTuple):
    """The answer to a command or a query: status 0 and a value, or an error code and a map with a text."""

    status: int | str
    value: Any
