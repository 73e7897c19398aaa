"""A witness file as one line, which an operator copies from `food witness add` into `foodctl witness`.

The line is `food-witness/HOST:PORT/DIGITS`. The digits are the witness's ID, the two keys, and a CRC-32 of all that
comes before it, in hexadecimal. Their number is fixed, so the line's end is known even amid other text.

Stored format: the witness's line, with the prefix `food-witness/`.
"""

import re
import zlib

from food.shared.security.encryption_keys import KEY_BYTES, ClientKeys
from food.shared.security.witness_file import ID_BYTES, WitnessFile, split_address

PREFIX = "food-witness/"
_KEY = f"([0-9a-f]{{{2 * KEY_BYTES}}})"
_LINE = re.compile(f"({PREFIX}([^/]+)/([0-9a-f]{{{2 * ID_BYTES}}}){_KEY}{_KEY})([0-9a-f]{{8}})")


def format_line(file: WitnessFile) -> str:
    """Return the line, which contains the secret key."""
    text = f"{PREFIX}{file.address}/{file.id}{file.keys.server.hex()}{file.keys.secret.hex()}"
    return text + _checksum(text)


def parse_line(pasted: str) -> WitnessFile:
    """Find the line in a text, also if it is wrapped or indented. Raise ValueError, which quotes no key."""
    text = "".join(pasted.split())
    found = set(_LINE.findall(text))
    if len(found) > 1:
        raise ValueError("it has the lines of several clusters")
    if not found:
        raise ValueError("the line is incomplete" if PREFIX in text else f"it has no line that begins with {PREFIX}")
    checked, address, witness_id, server, secret, checksum = found.pop()
    if checksum != _checksum(checked):
        raise ValueError("the line is incomplete or altered")
    host, port = split_address(address)
    return WitnessFile(witness_id, host, port or 0, ClientKeys(bytes.fromhex(server), bytes.fromhex(secret)))


def _checksum(text: str) -> str:
    return f"{zlib.crc32(text.encode()):08x}"
