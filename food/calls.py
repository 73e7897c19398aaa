"""Applications once imported the exceptions from here, and `from food.calls import CompareFailed` must go on working.

New code writes `from food import CompareFailed`.
"""

from food.client.errors import (
    BadRequest,
    Behind,
    CompareFailed,
    FoodError,
    ListChanged,
    NoSpace,
    OutcomeUnknown,
    ProtocolError,
    Refused,
    TooLarge,
    Unavailable,
)

__all__ = [
    "BadRequest",
    "Behind",
    "CompareFailed",
    "FoodError",
    "ListChanged",
    "NoSpace",
    "OutcomeUnknown",
    "ProtocolError",
    "Refused",
    "TooLarge",
    "Unavailable",
]
