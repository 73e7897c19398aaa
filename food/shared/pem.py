"""Reads the etcd port's certificates and key, and says what is wrong with a file where OpenSSL only says "PEM lib"."""

import re

from food.shared.file_kinds import other_kind
from food.shared.text_file import Unreadable, encoding_of, read_bytes

FILE_BYTES_MAX = 4 * 1024 * 1024  # a distribution's whole list of authorities has a twentieth of that
CERTIFICATE, PRIVATE_KEY = "CERTIFICATE", "PRIVATE KEY"
DER_SEQUENCE = (b"\x30\x81", b"\x30\x82", b"\x30\x83", b"\x30\x77", b"\x30\x2e")  # how certificates and keys begin
PKCS7 = re.compile(rb"-----BEGIN [A-Z0-9 ]+-----\s*MI[A-Za-z0-9+/]{4}YJKoZIhvcNAQcC")  # the identifier of signedData


def read_pem(path: str, kind: str) -> bytes:
    """The content of a file that has at least one block of this kind. Raises Unreadable."""
    data, _ = read_bytes(path, FILE_BYTES_MAX)
    labels = [label.decode() for label in re.findall(rb"-----BEGIN ([A-Z0-9 ]{1,40})-----", data)]
    if kind == PRIVATE_KEY and ("ENCRYPTED PRIVATE KEY" in labels or b"Proc-Type: 4,ENCRYPTED" in data):
        raise Unreadable("the key has a passphrase: remove that with openssl pkey -in FILE -out NEW")
    if kind == CERTIFICATE and PKCS7.search(data):  # whatever its label says
        raise Unreadable("it is PKCS #7: convert it with openssl pkcs7 -print_certs -in FILE")
    if any(label.endswith(kind) and not label.startswith("OPENSSH") for label in labels):
        if b"\r" in data and b"\n" not in data:
            raise Unreadable("its lines end with CR alone: save it with LF or CRLF")
        return data
    if labels:
        raise Unreadable(f"it has no {kind.lower()} in PEM format, only {', '.join(dict.fromkeys(labels))}")
    if other := other_kind(data):
        raise Unreadable(f"it is {other}")
    if encoding_of(data) in ("utf-16", "utf-32") or b"-\0-\0-\0" in data:
        raise Unreadable("it is UTF-16 or UTF-32 text: save it as UTF-8")
    if data.startswith(DER_SEQUENCE):
        command = "x509" if kind == CERTIFICATE else "pkey"
        raise Unreadable(f"it is DER or PKCS#12: convert it to PEM, as with openssl {command} -inform der -in FILE")
    raise Unreadable(f"it has no {kind.lower()} in PEM format")


def damage(data: bytes) -> str:
    """What copying and pasting may have done to a file that OpenSSL refuses; empty if nothing is found."""
    if data.count(b"-----BEGIN ") != data.count(b"-----END "):
        return "it is cut off: a BEGIN line has no END line"
    if re.search(rb"\n-----END [A-Z0-9 ]+-----[^\n]*-----BEGIN ", data):
        return "two files were joined, and the first had no last line end: put BEGIN on a line of its own"
    if re.search(rb"^[ \t]+-----BEGIN |-----BEGIN [A-Z0-9 ]+-----[ \t]*\S", data, re.M):
        return "it is indented, or has lost its line ends: BEGIN and END must each start a line of their own"
    if any(re.search(rb"\n[ \t\r]*\n", block.partition(b"-----END ")[0]) for block in data.split(b"-----BEGIN ")[1:]):
        return "it has blank lines between BEGIN and END: remove them"
    return ""
