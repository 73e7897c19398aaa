"""The keys as they were at an older revision: today's, corrected by what has changed since."""

from __future__ import annotations

from collections.abc import Sequence

from food.core.change_block import Index, between
from food.core.rows import Row

CORRECTIONS_MAX = 20_000  # for one page: about 10 ms
SHARES = (1024, 256, 64, 16, 4, 1)  # keys that a page takes from each index, if it cannot take all


def corrections(
    indexes: Sequence[Index], start: bytes, end: bytes | None
) -> tuple[dict[bytes, Row | None], bytes | None, int]:
    """The keys of a range that have changed, with their rows as they were; None: there was no such key.

    If those are too many, only the range's beginning is looked at. So the second result is where that ends, which is
    after `start`. The third is how many rows were looked at.
    """
    places = [between(index.keys, start, end) for index in indexes]
    for share in SHARES:
        if sum(map(len, places)) <= CORRECTIONS_MAX:
            break
        cuts = [index.keys[place[share]] for index, place in zip(indexes, places, strict=True) if len(place) > share]
        end = min(cuts, default=end)
        places = [between(index.keys, start, end) for index in indexes]
    found: dict[bytes, Row | None] = {}
    for index, place in zip(reversed(indexes), reversed(places), strict=True):  # the oldest row stays
        found.update(zip(index.keys[place.start : place.stop], index.rows[place.start : place.stop], strict=True))
    return found, end, sum(map(len, places))
