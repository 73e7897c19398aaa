"""The former import path of the client's exceptions, kept so that existing applications continue to work.

New code writes `from food import CompareFailed`.
"""

from food.client.errors import *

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
