"""Write a bbolt file sequentially, so that it can be streamed into a pipe.

The first page holds the total page count, so the layout is planned twice: once to count pages and once to write
them. Planning needs only the sizes of the values. Trees are built bottom-up, with one unfinished page per level in
memory.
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
CHILDREN = 100  # per branch page. One more still fits, except with long user or role names
CHILDREN_MIN = 2  # etcd restores a branch with a single child, and crashes at a later compaction

# (key, value size, the value or a handle for `fetch`). In a branch page: (key, 0, child page number).
Item = tuple[bytes, int, bytes | int]
Buckets = Mapping[bytes, Iterable[Item]]  # each bucket's items are in key order
Fetch = Callable[[int, int], bytes]  # (handle, size) -> value


class _Page(NamedTuple):
    number: int
    length: int  # in pages
    kind: int
    items: list[Item]
    flags: int


def count_pages(buckets: Buckets) -> int:
    return FIRST_PAGE + sum(page.length for page in _Plan().pages(buckets))


def make_pages(buckets: Buckets, fetch: Fetch, count: int) -> Iterator[bytes]:
    """Yield the pages of a bbolt file with these buckets. `count` must be their `count_pages` result.

    `fetch(handle, size)` loads each value that an item gives only as a handle.
    """
    for number in (0, 1):
        meta = Meta(MAGIC, FORMAT, PAGE_BYTES, 0, count - 1, 0, FREE_LIST_PAGE, count, transaction=number)
        yield (PAGE_HEADER.pack(number, META, 0, 0) + meta.pack()).ljust(PAGE_BYTES, b"\0")
    yield PAGE_HEADER.pack(FREE_LIST_PAGE, FREE_LIST, 0, 0).ljust(PAGE_BYTES, b"\0")
    for page in _Plan().pages(buckets):
        yield _encode_page(page, fetch)
    assert (page.number, page.length) == (count - 1, 1), "the last page must be the root that lists the buckets"


def _encode_page(page: _Page, fetch: Fetch) -> bytes:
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
    encoded = b"".join(elements + data).ljust(page.length * PAGE_BYTES, b"\0")
    assert len(encoded) == page.length * PAGE_BYTES
    return encoded


class _Plan:
    def __init__(self) -> None:
        self._next = FIRST_PAGE

    def pages(self, buckets: Buckets) -> Iterator[_Page]:
        roots: list[Item] = []
        for name in sorted(buckets):
            for page in self._tree(buckets[name]):
                yield page
            roots.append((name, BUCKET.size, BUCKET.pack(page.number, 0)))
        yield self._page(LEAF, roots, IS_BUCKET)

    def _page(self, kind: int, items: list[Item], flags: int = 0) -> _Page:
        assert kind == LEAF or len(items) >= CHILDREN_MIN
        used_bytes = PAGE_HEADER.size + sum(ELEMENT_BYTES + len(key) + size for key, size, _ in items)
        page = _Page(self._next, -(-used_bytes // PAGE_BYTES), kind, items, flags)
        self._next += page.length
        return page

    def _tree(self, items: Iterable[Item]) -> Iterator[_Page]:
        """Yield the pages of one bucket's B+ tree, ending with the root."""
        levels: list[list[Item]] = []  # the pages that have no parent yet, leaves first
        for leaf in self._leaves(items):
            yield from self._add_page(leaf, levels, 0)
        for level, orphans in enumerate(levels):  # `levels` grows during the loop
            if len(orphans) > 1:
                yield from self._add_page(self._page(BRANCH, orphans), levels, level + 1)

    def _add_page(self, page: _Page, levels: list[list[Item]], level: int) -> Iterator[_Page]:
        """Add a page to the tree at `level` (0 for leaves). Yield it, and then any parent branch pages that it fills.

        `levels` holds, for each level, the pages that have no parent yet. A few of them are always held back, so that
        the level's last branch page gets at least two children.
        """
        yield page
        if level == len(levels):
            levels.append([])
        orphans = levels[level]
        orphans.append((page.items[0][0] if page.items else b"", 0, page.number))
        if len(orphans) == CHILDREN + CHILDREN_MIN:
            children = orphans[:CHILDREN]
            del orphans[:CHILDREN]
            yield from self._add_page(self._page(BRANCH, children), levels, level + 1)

    def _leaves(self, items: Iterable[Item]) -> Iterator[_Page]:
        """Pack items into leaf pages and yield them. An empty bucket gets one empty leaf."""
        leaf: list[Item] = []
        size = PAGE_HEADER.size
        for item in items:
            more = ELEMENT_BYTES + len(item[0]) + item[1]
            if leaf and size + more > PAGE_BYTES:
                yield self._page(LEAF, leaf)
                leaf, size = [], PAGE_HEADER.size
            leaf.append(item)
            size += more
        yield self._page(LEAF, leaf)
