"""The keys in sorted order, with a search that a flipped bit in a key cannot mislead (protocol.md, D3).

Invariant: the keys are in the order of their original names. So a search that ends between two intact keys has found
the right place, whatever it has compared on its way.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import filterfalse

from sortedcontainers import SortedList

SORTED_KEYS_MAX = 100_000  # about as many are sorted at once, which cannot be interrupted
SAMPLE_EVERY_KEYS = 250


class RowDamaged(Exception):
    """A key or a row that a result would depend on does not match its hash."""

    def __init__(self, key: bytes):
        super().__init__(key)
        self.key = key


def has_flipped_bit(key: bytes) -> bool:
    """Return whether a key differs from what it was when a dictionary first hashed it.

    Python caches the hash of a bytes object, but computes that of a new memoryview.
    """
    return hash(key) != hash(memoryview(key))


def checked_key(key: bytes) -> bytes:
    """Return `key`. Raise RowDamaged if it has a flipped bit."""
    if has_flipped_bit(key):
        raise RowDamaged(key)
    return key


def check_keys(keys: Collection[bytes]) -> None:
    """Raise RowDamaged if one of `keys` has a flipped bit. This is faster than `checked_key` for each."""
    views: Iterator[memoryview] = map(memoryview, keys)
    if sum(map(hash, keys)) != sum(map(hash, views)):
        raise RowDamaged(next(filter(has_flipped_bit, keys)))


def find_position(keys: Sequence[bytes], key: bytes) -> int:
    """Return how many of the sorted `keys` are below `key`. Raise RowDamaged if a damaged one may have misled that."""
    position = bisect_left(keys, key)
    for neighbor in keys[max(0, position - 1) : position + 1]:
        checked_key(neighbor)
    return position


def _sorted_parts(keys: list[bytes], on_progress: Callable[[], None]) -> Iterator[list[bytes]]:
    """Move distinct keys out of the list in short steps, and yield them in sorted parts, the highest part first.

    This is a sort by regular sampling (Shi and Schaeffer, 1992): samples of sorted runs give the bounds of the parts.
    """
    runs: list[list[bytes]] = []
    while keys:
        runs.append(sorted(keys[-SORTED_KEYS_MAX:]))
        del keys[-SORTED_KEYS_MAX:]
        on_progress()
    samples = sorted(key for run in runs for key in run[::SAMPLE_EVERY_KEYS])  # the first one is the lowest key
    for lowest in reversed(samples[:: SORTED_KEYS_MAX // SAMPLE_EVERY_KEYS]):
        part: list[bytes] = []
        for run in runs:
            start = bisect_left(run, lowest)
            part += run[start:]
            del run[start:]
        part.sort()
        yield part
        on_progress()


Place = tuple[int, int]  # the number of one of SortedList's sublists, and a position in it


class SortedKeys(SortedList):  # type: ignore[misc]  # sortedcontainers has no type annotations
    """Distinct keys in sorted order. Of the inherited methods, those that search do not verify their result.

    A method raises RowDamaged, with nothing changed, only if a damaged key is next to the place that it needs. So a
    command that has checked its places cannot fail halfway, although its own writes change the path of each search.

    SortedList has no public way to insert at a given place, so this class works on its sublists, as SortedKeyList does.
    """

    @classmethod
    def of(cls, keys: list[bytes], on_progress: Callable[[], None]) -> SortedKeys:
        """Move any number of distinct keys out of the list, and call `on_progress` often meanwhile."""
        result = cls()
        for part in _sorted_parts(keys, on_progress):
            result._lists[:0] = [part[start : start + result._load] for start in range(0, len(part), result._load)]
            result._len += len(part)
        result._maxes += [sublist[-1] for sublist in result._lists]
        return result

    def free(self, on_progress: Callable[[], None]) -> None:
        """Remove all keys, and call `on_progress` often meanwhile."""
        while self._lists:
            self._lists.pop()
            on_progress()
        self.clear()

    def add(self, key: bytes) -> None:
        if not self._len:
            super().add(key)
            return
        number, position = self.find(key)
        sublist = self._lists[number]
        sublist.insert(position, key)
        self._maxes[number] = sublist[-1]
        self._expand(number)
        self._len += 1

    def remove(self, key: bytes) -> None:
        """Remove a key that is intact, even if its neighbors are not."""
        self._delete(*self._place_of(key))

    def remove_all(self, keys: Sequence[bytes]) -> None:
        """Do `remove` for each of some sorted keys. This is much faster if they are consecutive here."""
        done = 0
        while done < len(keys):
            number, position = self._place_of(keys[done])
            sublist = self._lists[number]
            run = keys[done : done + len(sublist) - position]
            done += len(run)
            last = position + len(run) - 1
            if sublist[last] == run[-1] and hash(sublist[last]) == hash(run[-1]):  # then no other key is among them
                del sublist[position:last]
                self._len -= last - position
                del self._index[:]
                self._delete(number, position)
            else:
                for key in run:
                    self.remove(key)

    def _place_of(self, key: bytes) -> Place:
        """Return the place of an intact key. A damaged one may look like it by now."""
        number, position = self._bisect(key)
        sublist = self._lists[number]
        if position == len(sublist) or sublist[position] != key or hash(sublist[position]) != hash(key):
            number, position = self._bisect_intact_keys(key)
            if self._lists[number][position : position + 1] != [key]:
                raise ValueError("a key is missing from the sorted keys")
        return number, position

    def between(self, start: bytes, end: bytes | None) -> Iterator[bytes]:
        """Iterate over the keys whose original names are in [start, end). The caller must verify those that it uses."""
        places = self._find_range(start, end)
        return self._islice(*places[0], *places[1], reverse=False) if places else iter(())

    def count_between(self, start: bytes, end: bytes | None) -> int:
        places = self._find_range(start, end)
        return self._loc(*places[1]) - self._loc(*places[0]) if places else 0

    def estimate_between(self, start: bytes, end: bytes | None) -> int:
        """Count the keys in [start, end) without verifying any, for a decision that affects no result."""
        stop: int = len(self) if end is None else self.bisect_left(end)
        first: int = self.bisect_left(start)
        return max(0, stop - first)

    def find(self, key: bytes) -> Place:
        """Return the place of the first key that is not below `key`. Raise RowDamaged if a neighbor is damaged."""
        if not self._len or not key:
            return 0, 0
        # `_bisect` and `has_flipped_bit` are inlined, because every new key passes here.
        maxes = self._maxes
        number = bisect_left(maxes, key, 0, len(maxes) - 1)
        sublist = self._lists[number]
        position = bisect_left(sublist, key)
        if position:  # then the sublist has both neighbors, or the only one
            before = sublist[position - 1]
            after = sublist[position] if position < len(sublist) else before
            if hash(before) == hash(memoryview(before)) and hash(after) == hash(memoryview(after)):
                return number, position
        elif not self._damaged_neighbor(number, position):
            return number, position
        # The damaged key may have misled the search, and be far from the right place.
        place = self._bisect_intact_keys(key)
        if damaged := self._damaged_neighbor(*place):
            raise RowDamaged(damaged)
        return place

    def _find_range(self, start: bytes, end: bytes | None) -> tuple[Place, Place] | None:
        if not self._len or (end is not None and end <= start):
            return None
        return self.find(start), self._end if end is None else self.find(end)

    @property
    def _end(self) -> Place:
        return len(self._lists) - 1, len(self._lists[-1])

    def _bisect(self, key: bytes) -> Place:
        number = bisect_left(self._maxes, key, 0, len(self._maxes) - 1)
        return number, bisect_left(self._lists[number], key)

    def _bisect_intact_keys(self, key: bytes) -> Place:
        """Search slowly, and let each damaged key count as the last intact one before it."""

        def intact_key_at(index: int) -> bytes:
            return next(filterfalse(has_flipped_bit, self.islice(0, index + 1, reverse=True)), b"")

        index = bisect_left(range(self._len), key, key=intact_key_at)
        return self._pos(index) if index < self._len else self._end

    def _damaged_neighbor(self, number: int, position: int) -> bytes | None:
        sublist: list[bytes] = self._lists[number]
        if position < len(sublist) and has_flipped_bit(sublist[position]):
            return sublist[position]
        if not position and not number:
            return None
        before: bytes = sublist[position - 1] if position else self._maxes[number - 1]
        return before if has_flipped_bit(before) else None
