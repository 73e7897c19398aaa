"""Identify a file by its first bytes, to explain why it is not the expected kind."""

COMPRESSED = {b"\x1f\x8b": "gzip", b"\xfd7zXZ": "xz", b"\x28\xb5\x2f\xfd": "zstd", b"BZh": "bzip2"}
COMPRESSED |= {b"\x04\x22\x4d\x18": "lz4"}
ENCRYPTED = {b"-----BEGIN PGP MESSAGE": "gpg -d", b"age-encryption.org/": "age -d", b"Salted__": "openssl enc -d"}
OTHERS = {
    b"PK\x03\x04": "a zip archive: unpack it with unzip",
    b"7z\xbc\xaf\x27\x1c": "a 7z archive: unpack it with 7z x",
    b"SQLite format 3\0": "an SQLite database: if it is a node's food.db, `food salvage` makes a backup from it",
    b"\xfe\xed\xfe\xed": "a Java key store: export what it holds with keytool",
    b"version https://git-lfs": "a Git LFS pointer: fetch the file with git lfs pull",
}
TAR, TAR_AT = b"ustar", 257
PAGES = b"<!doctype html", b"<html", b"<?xml"


def describe_file_type(beginning: bytes, then: str = "") -> str:
    """Return a file's type and a remedy, to follow "it is" in an error message, or "" if the type is unknown.

    `then` is appended to a decompression or decryption command, to say what to do with its output.
    """
    for magic, program in COMPRESSED.items():
        if beginning.startswith(magic):
            return f"compressed: unpack it with {program} -dc{then}"
    for magic, command in ENCRYPTED.items():
        if beginning.startswith(magic):
            return f"encrypted: decrypt it with {command}{then}"
    if beginning.startswith(TAR, TAR_AT) and b"\0" in beginning[:TAR_AT]:
        return "a tar archive: unpack it with tar -x"
    if beginning[:100].lstrip().lower().startswith(PAGES):
        return "a web page or XML, probably from a failed download: fetch the file again"
    return next((text for magic, text in OTHERS.items() if beginning.startswith(magic)), "")
