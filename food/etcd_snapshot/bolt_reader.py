"""Read the buckets of a bbolt file that may be damaged or hostile.

No page is read twice, and no byte belongs to two values. So the time is bounded by the file's size, however its pages
point at each other. One leaf is in memory at a time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from food.etcd_snapshot.pages import (
    BRANCH,
    BRANCH_ELEMENT,
    BUCKET,
    ELEMENT_BYTES,
    IS_BUCKET,
    LEAF,
    LEAF_ELEMENT,
    META_BYTES,
    PAGE_HEADER,
    CorruptFile,
    Meta,
)

PAGE_SIZES = 4096, 8192, 16384, 32768, 65536  # bbolt uses the memory page size of etcd's machine
LEAF_BYTES_MAX = 64 * 1024 * 1024  # bbolt may leave four values on one leaf, and etcd advises 10 MiB at most for one
DEPTH_MAX = 32

ReadAt = Callable[[int, int], bytes]  # position, size
Element = tuple[int, bytes, bytes, int]  # flags, key, value, and the value's position in the file


def newest_meta(read_at: ReadAt) -> Meta:
    """Return the newer of the file's two meta pages, ignoring a damaged one as bbolt does.

    Raise CorruptFile if both are damaged.
    """
    found = []
    for at in (0, *PAGE_SIZES):
        meta = Meta.unpack(read_at(at + PAGE_HEADER.size, META_BYTES))
        if meta and meta.page_bytes in PAGE_SIZES and at in (0, meta.page_bytes):
            found.append(meta)
    if not found:
        raise CorruptFile("both of the snapshot's bbolt meta pages are unreadable")
    return max((meta for meta in found if meta.page_bytes == found[0].page_bytes), key=lambda meta: meta.transaction)


class Bolt:
    """A reader of a bbolt file's buckets. All methods raise CorruptFile if the file is damaged.

    The caller must have checked that the file has all the pages that `meta` counts.
    """

    def __init__(self, read_at: ReadAt, meta: Meta, wanted: tuple[bytes, ...]):
        self._read_at, self._page_bytes = read_at, meta.page_bytes
        self._seen = bytearray(meta.pages)
        self.buckets = {
            name: (value, at)
            for flags, name, value, at in _ascending(self._tree(meta.root, 1))
            if name in wanted and _is_bucket(flags, value)
        }

    def take(self, name: bytes) -> Iterator[Element]:
        """Iterate over a bucket's elements in key order. A missing or already consumed bucket yields nothing."""
        if name not in self.buckets:
            return iter(())
        value, at = self.buckets.pop(name)
        root, _ = BUCKET.unpack_from(value)
        return _ascending(self._tree(root, 1) if root else _leaf(value[BUCKET.size :], at + BUCKET.size))

    def _tree(self, number: int, depth: int) -> Iterator[Element]:
        if depth > DEPTH_MAX:
            raise CorruptFile(f"the snapshot's bbolt pages are nested more than {DEPTH_MAX} deep")
        page = self._page(number)
        _, kind, count, _ = PAGE_HEADER.unpack_from(page)
        if kind != BRANCH:
            yield from _leaf(page, number * self._page_bytes)
            return
        elements = _elements(page, count)
        del page
        if not elements:
            raise CorruptFile(f"bbolt branch page {number:,} has no children")
        for _, _, child in BRANCH_ELEMENT.iter_unpack(elements):
            yield from self._tree(child, depth + 1)

    def _page(self, number: int) -> bytes:
        """Read a page together with its overflow pages, and check that none of them was read before."""
        if not 2 <= number < len(self._seen):
            raise CorruptFile(f"the snapshot refers to bbolt page {number:,}, which is out of range")
        at = number * self._page_bytes
        page = self._read_at(at, self._page_bytes)
        found, _, _, overflow = PAGE_HEADER.unpack_from(page)
        end, size = number + 1 + overflow, (1 + overflow) * self._page_bytes
        if found != number or end > len(self._seen):
            raise CorruptFile(f"bbolt page {number:,} has an invalid header")
        if size > LEAF_BYTES_MAX:
            raise CorruptFile(f"bbolt page {number:,} is longer than the limit of {LEAF_BYTES_MAX // 2**20} MiB")
        if self._seen.find(1, number, end) >= 0:
            raise CorruptFile(f"bbolt page {number:,} is used twice")
        self._seen[number:end] = b"\1" * (1 + overflow)
        return self._read_at(at, size) if overflow else page


def _is_bucket(flags: int, value: bytes) -> bool:
    if flags != IS_BUCKET or len(value) < BUCKET.size:
        raise CorruptFile("the snapshot's list of bbolt buckets is unreadable")
    return True


def _elements(page: bytes, count: int) -> bytes:
    end = PAGE_HEADER.size + count * ELEMENT_BYTES
    if end > len(page):
        raise CorruptFile("a bbolt page has more elements than fit in it")
    return page[PAGE_HEADER.size : end]


def _leaf(page: bytes, position: int) -> Iterator[Element]:
    _, kind, count, _ = PAGE_HEADER.unpack_from(page) if len(page) >= PAGE_HEADER.size else (0, 0, 0, 0)
    if kind != LEAF:
        raise CorruptFile(f"the etcd snapshot's page at byte {position:,} is not the expected bbolt leaf page")
    at, end = PAGE_HEADER.size, PAGE_HEADER.size + count * ELEMENT_BYTES
    for flags, distance, key_bytes, value_bytes in LEAF_ELEMENT.iter_unpack(_elements(page, count)):
        start = at + distance
        middle = start + key_bytes
        if start < end or (end := middle + value_bytes) > len(page):
            raise CorruptFile(f"the bbolt page at byte {position:,} has values that overlap or exceed the page")
        yield flags, page[start:middle], page[middle:end], position + middle
        at += ELEMENT_BYTES


def _ascending(elements: Iterator[Element]) -> Iterator[Element]:
    last = b""
    for element in elements:
        if element[1] <= last:
            raise CorruptFile(f"the etcd snapshot's records are out of order at byte {element[3]:,}")
        last = element[1]
        yield element
