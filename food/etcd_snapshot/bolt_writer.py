"""Makes a bbolt file from its first byte to its last, so that it can go into a pipe.

The first page has the number of all pages. So the file is planned twice, first only to be measured; a plan needs the
sizes of the values, but not the values. Trees grow from their leaves, with one unfinished page of each level in memory.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import NamedTuple

from food.etcd_snapshot.pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    ELEMENT_BYTES,
    FORMAT,
    FREE_LIST,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    MAGIC,
    META,
    PAGE_HEADER,
    Meta,
)

PAGE_BYTES = 4096  # bbolt reads it on a machine with larger pages, too
FREE_LIST_PAGE, FIRST_PAGE = 2, 3
CHILDREN = 100  # of a branch. One more still fits into a page, but for long names of users and roles
CHILDREN_MIN = 2  # etcd restores a branch with a single child, and crashes at a later compaction

# A key, its value's size, and the value or a number for which `fetch` returns it. In a branch: a key, 0, and a page.
Item = tuple[bytes, int, bytes | int]
Buckets = Mapping[bytes, Iterable[Item]]  # each in the order of keys
Fetch = Callable[[int, int], bytes]  # that number, and the size


class _Page(NamedTuple):
    number: int
    length: int  # in pages
    kind: int
    items: list[Item]
    flags: int


def count_pages(buckets: Buckets) -> int:
    return FIRST_PAGE + sum(page.length for page in _Plan().pages(buckets))


def make_pages(buckets: Buckets, fetch: Fetch, count: int) -> Iterator[bytes]:
    """`count` is what `count_pages` has said of equal buckets."""
    for number in (0, 1):
        meta = Meta(MAGIC, FORMAT, PAGE_BYTES, 0, count - 1, 0, FREE_LIST_PAGE, count, transaction=number)
        yield (PAGE_HEADER.pack(number, META, 0, 0) + meta.pack()).ljust(PAGE_BYTES, b"\0")
    yield PAGE_HEADER.pack(FREE_LIST_PAGE, FREE_LIST, 0, 0).ljust(PAGE_BYTES, b"\0")
    for page in _Plan().pages(buckets):
        yield _made(page, fetch)
    assert (page.number, page.length) == (count - 1, 1), "the last page names the buckets"


def _made(page: _Page, fetch: Fetch) -> bytes:
    elements, data = [PAGE_HEADER.pack(page.number, page.kind, len(page.items), page.length - 1)], []
    distance = len(page.items) * ELEMENT_BYTES
    for key, size, value in page.items:
        data.append(key)
        if page.kind == BRANCH:
            elements.append(BRANCH_ELEMENT.pack(distance, len(key), value))
        else:
            elements.append(LEAF_ELEMENT.pack(page.flags, distance, len(key), size))
            data.append(fetch(value, size) if isinstance(value, int) else value)
        distance += len(key) + size - ELEMENT_BYTES
    made = b"".join(elements + data).ljust(page.length * PAGE_BYTES, b"\0")
    assert len(made) == page.length * PAGE_BYTES
    return made


class _Plan:
    def __init__(self) -> None:
        self._next = FIRST_PAGE

    def pages(self, buckets: Buckets) -> Iterator[_Page]:
        roots: list[Item] = []
        for name in sorted(buckets):
            for page in self._tree(buckets[name]):
                yield page
            roots.append((name, BUCKET.size, BUCKET.pack(page.number, 0)))
        yield self._page(LEAF, roots, _size(roots), IS_BUCKET)

    def _page(self, kind: int, items: list[Item], size: int, flags: int = 0) -> _Page:
        assert kind == LEAF or len(items) >= CHILDREN_MIN
        page = _Page(self._next, -(-size // PAGE_BYTES), kind, items, flags)
        self._next += page.length
        return page

    def _tree(self, items: Iterable[Item]) -> Iterator[_Page]:
        """The last page is the root."""
        levels: list[list[Item]] = []  # the pages that have no parent yet, leaves first
        for leaf in self._leaves(items):
            yield from self._placed(leaf, levels, 0)
        for level, orphans in enumerate(levels):  # it grows meanwhile
            if len(orphans) > 1:
                yield from self._placed(self._page(BRANCH, orphans, _size(orphans)), levels, level + 1)

    def _placed(self, page: _Page, levels: list[list[Item]], level: int) -> Iterator[_Page]:
        """The page, and then the branches that it completes. They leave enough children for the level's last one."""
        yield page
        if level == len(levels):
            levels.append([])
        orphans = levels[level]
        orphans.append((page.items[0][0] if page.items else b"", 0, page.number))
        if len(orphans) == CHILDREN + CHILDREN_MIN:
            children = orphans[:CHILDREN]
            del orphans[:CHILDREN]
            yield from self._placed(self._page(BRANCH, children, _size(children)), levels, level + 1)

    def _leaves(self, items: Iterable[Item]) -> Iterator[_Page]:
        """An empty bucket has one, too."""
        leaf: list[Item] = []
        size = PAGE_HEADER.size
        for item in items:
            more = ELEMENT_BYTES + len(item[0]) + item[1]
            if leaf and size + more > PAGE_BYTES:
                yield self._page(LEAF, leaf, size)
                leaf, size = [], PAGE_HEADER.size
            leaf.append(item)
            size += more
        yield self._page(LEAF, leaf, size)


def _size(items: list[Item]) -> int:
    return PAGE_HEADER.size + sum(ELEMENT_BYTES + len(key) + size for key, size, _ in items)
