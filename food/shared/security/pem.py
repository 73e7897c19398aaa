"""Read the etcd port's certificates and key, and name a file's fault where OpenSSL would only say "PEM lib".

OpenSSL silently skips a block whose BEGIN line is not exact, so it is only given what this module has parsed.
Invariant: every block of the requested kind is returned, is commented out with "#", or makes the whole file fail.
"""

import base64
import codecs
import re
from collections.abc import Iterator

from food.shared.files.file_kinds import describe_file_type
from food.shared.files.text_file import UnreadableFile, encoding_of, read_bytes

FILE_BYTES_MAX = 4 * 1024 * 1024  # a distribution's whole list of authorities has a twentieth of that
CERTIFICATE, PRIVATE_KEY = "CERTIFICATE", "PRIVATE KEY"
LABELS = {CERTIFICATE: rb"(?:X509 |TRUSTED )?CERTIFICATE", PRIVATE_KEY: rb"(?:(?!OPENSSH)[A-Z0-9]{1,20} )?PRIVATE KEY"}
BLOCK = re.compile(rb"BEGIN ([A-Z0-9 ]+)-----([A-Za-z0-9+/=\s]+)-----END \1-----")
END_LINE = re.compile(rb"-----END [A-Z0-9 ]{1,40}-----")
BLANK = b" \t" + codecs.BOM_UTF8  # joining files leaves byte order marks between the blocks
DER_SEQUENCE = (b"\x30\x81", b"\x30\x82", b"\x30\x83", b"\x30\x77", b"\x30\x2e")  # how certificates and keys begin
PKCS7 = re.compile(rb"-----BEGIN [A-Z0-9 ]+-----\s*MI[A-Za-z0-9+/]{4}YJKoZIhvcNAQcC")  # the identifier of signedData


def read_pem(path: str, kind: str) -> bytes:
    """Return a file's blocks of this kind as canonical PEM. Raise UnreadableFile if none exists or one is damaged."""
    data, _ = read_bytes(path, FILE_BYTES_MAX)
    labels = [label.decode() for label in re.findall(rb"-----BEGIN ([A-Z0-9 ]{1,40})-----", data)]
    if kind == PRIVATE_KEY and ("ENCRYPTED PRIVATE KEY" in labels or b"Proc-Type: 4,ENCRYPTED" in data):
        raise UnreadableFile(
            "the private key has a passphrase: remove the passphrase with openssl pkey -in FILE -out NEW"
        )
    if kind == CERTIFICATE and PKCS7.search(data):  # whatever its label says
        raise UnreadableFile("the file is PKCS #7: convert it with openssl pkcs7 -print_certs -in FILE")
    if any(re.fullmatch(LABELS[kind], label.encode()) for label in labels):
        if blocks := b"".join(_canonical_blocks(data, kind)):
            return blocks
        raise UnreadableFile(f"every {kind.lower()} in the file is commented out: remove the # signs")
    if labels:
        raise UnreadableFile(f"the file has no {kind.lower()} in PEM format, only {', '.join(dict.fromkeys(labels))}")
    if other := describe_file_type(data):
        raise UnreadableFile(f"the file is not in PEM format; it is {other}")
    if encoding_of(data) in ("utf-16", "utf-32") or b"-\0-\0-\0" in data:
        raise UnreadableFile("the file is UTF-16 or UTF-32 text: save it as UTF-8")
    if data.startswith(DER_SEQUENCE):
        command = "x509" if kind == CERTIFICATE else "pkey"
        raise UnreadableFile(
            f"the file is DER or PKCS#12: convert it to PEM, as with openssl {command} -inform der -in FILE"
        )
    raise UnreadableFile(f"the file has no {kind.lower()} in PEM format")


def find_hidden_block(data: bytes, label: str) -> int | None:
    """Return the offset of damage that could make a PEM parser silently miss a `label` block, or None.

    That is the first NUL byte, as in appended DER or UTF-16 data. If instead the data ends in a truncated BEGIN line,
    it is the offset of that line's last byte.
    """
    data = data.rstrip(b"\0\r\n")  # some programs write a C string's terminator
    if b"\0" in data:
        return data.index(b"\0")
    last_line = data.rpartition(b"\n")[2].lstrip()
    is_cut = last_line.strip(b"-") and f"-----BEGIN {label}".encode().startswith(last_line)
    return len(data) - 1 if is_cut else None


def _canonical_blocks(data: bytes, kind: str) -> Iterator[bytes]:
    """Yield each PEM block of this kind with normalized whitespace. Raise UnreadableFile if one is damaged."""
    data = data.replace(b"\r\n", b"\n").replace(b"\r", b"\n") + b"\n"

    def line(offset: int) -> str:
        return "line " + str(data.count(b"\n", 0, offset) + 1)

    if (offset := find_hidden_block(data, kind)) is not None:
        raise UnreadableFile(
            f"{line(offset)} is not valid PEM (cut off, DER or UTF-16): the file must hold whole PEM blocks in UTF-8"
        )
    parsed, is_commented = 0, False
    for marker in re.finditer(rb"(BEGIN|END) %b(?! ?[A-Z])" % LABELS[kind], data):
        start, begins = marker.start(), marker[1] == b"BEGIN"
        if start < parsed:
            continue
        before = data[parsed:start].rpartition(b"\n")[2].lstrip(BLANK)
        if before.startswith(b"#"):
            parsed, is_commented = data.index(b"\n", start), begins
            continue
        if is_commented and not begins:  # as in OpenSSL, a "#" before BEGIN disables the whole block
            parsed, is_commented = marker.end() + len(b"-----"), False
            continue
        if not begins:
            raise UnreadableFile(f"{line(start)} ends a {kind.lower()} that has no BEGIN line: copy it again")
        if END_LINE.split(before)[-1].lstrip(BLANK) != b"-----":  # it may be joined to a block of another kind
            raise UnreadableFile(
                f"{line(start)} must start with exactly -----BEGIN: correct it, or skip that PEM block with a leading #"
            )
        block = BLOCK.match(data, start)
        try:
            if not block:
                raise ValueError("a PEM block is malformed: it must hold only base64 and finish with an END line")
            content = base64.b64encode(base64.b64decode(b"".join(block[2].split()), validate=True))
        except ValueError:
            raise UnreadableFile(f"the {kind.lower()} at {line(start)} is cut off or damaged: copy it again") from None
        parsed, is_commented = block.end(), False
        lines = b"\n".join(re.findall(rb".{1,64}", content))
        yield b"-----BEGIN %b-----\n%b\n-----END %b-----\n" % (block[1], lines, block[1])
