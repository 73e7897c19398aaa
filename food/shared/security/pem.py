"""Find the blocks in a PEM file, so that `ssl` and `cryptography` can load them.

OpenSSL silently skips a block whose BEGIN line is indented or damaged, so it never gets the file itself.
Invariant: every block of the requested kind is returned, is commented out with "#", or makes the whole file fail.
"""

import base64
import codecs
import re
from collections.abc import Iterator

from food.shared.files.text_file import UnreadableFile, read_bytes

FILE_BYTES_MAX = 4 * 1024 * 1024  # a distribution's whole list of authorities has a twentieth of that
CERTIFICATE, PRIVATE_KEY, REVOCATION_LIST = "certificate", "private key", "revocation list"
LABELS = {
    CERTIFICATE: rb"(?:X509 |TRUSTED )?CERTIFICATE",
    PRIVATE_KEY: rb"(?:(?!OPENSSH)[A-Z0-9]{1,20} )?PRIVATE KEY",
    REVOCATION_LIST: rb"X509 CRL",
}
EXPECTED = {
    CERTIFICATE: "a line -----BEGIN CERTIFICATE----- in UTF-8; convert DER with openssl x509 -in FILE -out NEW",
    PRIVATE_KEY: "a line -----BEGIN PRIVATE KEY----- in UTF-8; convert DER with openssl pkey -in FILE -out NEW",
    REVOCATION_LIST: "a line -----BEGIN X509 CRL----- in UTF-8",
}
PARTS = rb"""(?mx)
    (?: ^ | (?<=[A-Z]-----)[ \t]* )  # a file without a last line end may have been joined to the next one
    (?: \# .* BEGIN[ ]%(label)b----- \n [\w+/=\s\#]+ -----END[ ]%(label)b-----  # a "#" before BEGIN disables a block
      | \# .*
      | -----BEGIN[ ](?P<label>%(label)b)----- (?P<base64>[\w+/=\s]+) -----END[ ](?P=label)-----
    )
    | (?P<damage> (?:BEGIN|END)[ ]%(label)b(?![ ]?[A-Z]) | ^-----B[A-Z0-9 ]*\Z | \0 )  # DER and UTF-16 have NUL bytes
"""


def read_pem(path: str, kind: str) -> bytes:
    """Return a file's blocks of this kind as canonical PEM. Raise UnreadableFile if none exists or one is damaged."""
    data, _ = read_bytes(path, FILE_BYTES_MAX)
    if kind == PRIVATE_KEY and re.search(rb"-----BEGIN ENCRYPTED|Proc-Type: 4,ENCRYPTED", data):
        raise UnreadableFile("the private key has a passphrase: remove it with openssl pkey -in FILE -out NEW")
    return b"".join(
        b"-----BEGIN %b-----\n%b-----END %b-----\n" % (label, base64.encodebytes(der), label)
        for label, der in parse_pem(data, kind)
    )


def parse_pem(data: bytes, kind: str) -> Iterator[tuple[bytes, bytes]]:
    """Yield (label, DER) for each block of this kind. Raise UnreadableFile if none exists or one is damaged."""
    # Joining files leaves byte order marks between the blocks, and some programs write a C string's terminator.
    lines = data.replace(codecs.BOM_UTF8, b"").rstrip().rstrip(b"\0\r\n").splitlines()
    text = b"\n".join(line.strip() for line in lines)
    pattern = PARTS % {b"label": LABELS[kind].replace(b" ", b"[ ]")}
    parts = [part for part in re.finditer(pattern, text) if part["label"] or part["damage"]]
    if not any(part[0].strip(b"\0") for part in parts):
        raise UnreadableFile(f"the file has no {kind} in PEM format: expected {EXPECTED[kind]}")
    for part in parts:
        try:
            der = base64.b64decode(b"".join((part["base64"] or b"").split()), validate=True)
        except ValueError:
            der = b""
        if not der:
            line = text.count(b"\n", 0, part.start()) + 1
            raise UnreadableFile(f"the {kind} at line {line} is cut off or damaged: expected {EXPECTED[kind]}")
        yield part["label"], der
