"""Whether this Python computes BLAKE2b, of which the checksums of stores and backups and the state's hash are made.

If it does not, every checksum would seem wrong. So whoever is about to judge data by a checksum asks here first.
"""

import hashlib
import sys

# Of b"food", in the two ways in which food calls it: (bytes of the digest, key, digest).
KNOWN = ((8, b"1", "613c9336f65e5605"), (16, b"", "269af445fca9dd8e1fa16037a00507c6"))


def blake2b_error() -> str:
    """Why no checksum can be computed on this machine, and the remedy. Empty if they can."""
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
