"""Real bit flips: they change a bytes object in place, so that every reference to it sees the damage."""

import contextlib
import ctypes
import os
import re
import signal
import sys
import time
from pathlib import Path


def flip_bit(data, bit=-1):
    """Flip one bit of a bytes object or a row. A negative `bit` counts from the end; flip it again to undo that."""
    assert data and data is not (data + b" ")[:1], "a single byte is usually shared by the whole interpreter"
    offset, shift = divmod(bit % (8 * len(data)), 8)
    address = ctypes.cast(ctypes.c_char_p(data), ctypes.c_void_p).value
    ctypes.c_ubyte.from_address(address + offset).value ^= 0x80 >> shift


def private_key(key):
    """Return a copy of a key that shares no memory with it, and whose hash is cached as a dictionary leaves it."""
    copy = b"".join((b"", key))  # from Python 3.15 on, bytes() returns the shared object for a single byte
    hash(copy)
    return copy


def flip_in_process(pid, pattern):
    """Flip the last bit of each copy of `pattern` in another process's heap, and return how many there were."""
    addresses, flipped = [], pattern[:-1] + bytes([pattern[-1] ^ 1])
    with open(f"/proc/{pid}/mem", "r+b", buffering=0) as memory, open(f"/proc/{pid}/maps") as maps:
        for start, end in re.findall(r"^(\w+)-(\w+) rw-p \S+ \S+ 0\b", maps.read(), re.MULTILINE):
            address = int(start, 16)
            with contextlib.suppress(OSError):  # the region has been unmapped meanwhile
                region = os.pread(memory.fileno(), int(end, 16) - address, address)
                addresses += [address + found.start() for found in re.finditer(re.escape(pattern), region)]
        count = 0
        with _stopped(int(pid)):  # a copy in freed memory can be overwritten at any time, even by malloc's own data
            for address in addresses:
                with contextlib.suppress(OSError):
                    if os.pread(memory.fileno(), len(pattern), address) == pattern:
                        os.pwrite(memory.fileno(), flipped, address)
                        count += 1
    return count


@contextlib.contextmanager
def _stopped(pid):
    os.kill(pid, signal.SIGSTOP)
    try:
        while Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] not in "TZ":
            time.sleep(0.001)
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def flip_in_file(path, pattern):
    """Flip the last bit of each copy of `pattern` in a file, and return how many there were."""
    ends = [found.end() for found in re.finditer(re.escape(pattern), path.read_bytes())]
    for end in ends:
        flip_at(path, 8 * end - 1)
    return len(ends)


def flip_in_open_store(pid, directory, pattern):
    """Flip the last bit of each copy of `pattern` in a running daemon's database, and return how many there were."""
    with _stopped(int(pid)):  # after a checkpoint, other pages overwrite those in the write-ahead log
        return sum(flip_in_file(Path(directory, name), pattern) for name in ("food.db", "food.db-wal"))


def flip_at(path, bit):
    with path.open("r+b", buffering=0) as file:
        (byte,) = os.pread(file.fileno(), 1, bit // 8)
        os.pwrite(file.fileno(), bytes([byte ^ 0x80 >> bit % 8]), bit // 8)


def flip_int(number, bit=0):
    """Flip one bit of an integer object's magnitude. The caller must own the object, so it cannot be a literal."""
    assert abs(number) > 1024, "Python 3.15 shares the object of such a small integer"
    assert bit < number.bit_length() - 1, "the object would need another size"
    digit, shift = divmod(bit, sys.int_info.bits_per_digit)
    ctypes.c_uint32.from_address(id(number) + int.__basicsize__ + digit * int.__itemsize__).value ^= 1 << shift
