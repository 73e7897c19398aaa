"""Check that this Python computes BLAKE2b, which the state hash and all checksums of stores and backups use.

Otherwise every checksum would look wrong, so callers run this check before they declare data corrupt.
"""

import hashlib
import sys

# Known digests of b"food", in the two ways that food calls BLAKE2b: (digest size, key, digest).
KNOWN = ((8, b"1", "613c9336f65e5605"), (16, b"", "269af445fca9dd8e1fa16037a00507c6"))


def blake2b_error() -> str:
    """Return an error message with a remedy if BLAKE2b is unavailable or wrong in this Python, otherwise ""."""
    try:
        right = all(
            hashlib.blake2b(b"food", digest_size=size, key=key).hexdigest() == digest for size, key, digest in KNOWN
        )
    except (AttributeError, TypeError, ValueError) as error:
        return (
            f"{sys.executable} refuses BLAKE2b, which food's checksums need: turn FIPS mode off, or install a Python"
            f" that has it ({error})"
        )
    return "" if right else f"{sys.executable} computes BLAKE2b wrongly, which food's checksums need: reinstall Python"
