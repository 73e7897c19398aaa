"""The page layout of bbolt, etcd's storage engine. All numbers are little-endian."""

from __future__ import annotations

from struct import Struct
from typing import NamedTuple

PAGE_HEADER = Struct("<QHHI")  # page number, kind, element count, number of overflow pages
LEAF_ELEMENT = Struct("<IIII")  # flags, distance from the element to its key, the key's size, the value's size
BRANCH_ELEMENT = Struct("<IIQ")  # distance from the element to its key, the key's size, the child's page
ELEMENT_BYTES = 16
BUCKET = Struct("<QQ")  # its root page, or 0 if its only leaf follows; a counter that etcd does not use
BRANCH, LEAF, META, FREE_LIST = 1, 2, 4, 16  # kinds of pages
IS_BUCKET = 1  # the flag of a leaf's element
MAGIC, FORMAT = 0xED0CDAED, 2
HASH_BYTES = 32  # a snapshot is a bbolt file followed by its SHA-256

_META = Struct("<IIIIQQQQQ")
META_BYTES = _META.size + 8  # with its checksum


class CorruptFile(ValueError):
    """The bbolt file is damaged. The message says how, without naming the file."""


class Meta(NamedTuple):
    """The content of bbolt's meta pages, 0 and 1. The one with the later transaction is current."""

    magic: int
    format: int
    page_bytes: int
    flags: int
    root: int  # the first page of the tree that names the buckets
    counter: int
    free_list: int
    pages: int
    transaction: int

    def pack(self) -> bytes:
        data = _META.pack(*self)
        return data + _fnv(data)

    @classmethod
    def unpack(cls, data: bytes) -> Meta | None:
        """Decode a meta page's content, or return None if its size, magic, version or checksum is wrong."""
        if len(data) != META_BYTES:
            return None
        meta = cls(*_META.unpack_from(data))
        return meta if (meta.magic, meta.format) == (MAGIC, FORMAT) and meta.pack() == data else None


def _fnv(data: bytes) -> bytes:
    """Return the 64-bit FNV-1a hash of `data`."""
    number = 0xCBF29CE484222325
    for byte in data:
        number = (number ^ byte) * 0x100000001B3 % 2**64
    return number.to_bytes(8, "little")
