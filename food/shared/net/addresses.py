"""Recognize numeric and loopback IP addresses, without any name lookup."""

from socket import AF_INET, AF_INET6, inet_aton, inet_ntoa, inet_pton

SOCKET_PATH_LIMIT_BYTES = 107  # the kernel's limit for a Unix socket: sun_path without its terminating NUL
LOOPBACK_V6 = bytes(15) + b"\1"


def parse_address(text: str) -> bytes:
    """Return an IP address as packed bytes, or b"" if `text` is not a numeric address."""
    try:
        return inet_pton(AF_INET6 if ":" in text else AF_INET, text)
    except (OSError, ValueError):
        return b""


def is_numeric_address(text: str) -> bool:
    return bool(parse_address(text))


def legacy_ipv4_meaning(host: str) -> str:
    """Return the address for which the resolver takes an IPv4 address in an obsolete notation, or "" for other text.

    It reads a leading zero as octal, and fills in missing parts: 192.168.001.010 and 192.168.264 are both 192.168.1.8.
    """
    try:
        return "" if is_numeric_address(host) else inet_ntoa(inet_aton(host))
    except (OSError, ValueError):
        return ""


def is_loopback(text: str) -> bool:
    found = parse_address(text)
    return found == LOOPBACK_V6 or (len(found) == 4 and found[0] == 127)
