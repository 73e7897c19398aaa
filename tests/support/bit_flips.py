"""Real bit flips: they change a bytes object in place, so that every reference to it sees the damage."""

import ctypes


def flip_bit(data, bit=-1):
    """Flip one bit of a bytes object or a row. A negative `bit` counts from the end; flip it again to undo that."""
    assert len(data) > 1, "shorter objects are shared by the whole interpreter"
    offset, shift = divmod(bit % (8 * len(data)), 8)
    address = ctypes.cast(ctypes.c_char_p(data), ctypes.c_void_p).value
    ctypes.c_ubyte.from_address(address + offset).value ^= 0x80 >> shift
