"""The witness file, with which a cluster reaches its record: `food witness add` writes it, and every node reads it.

Each line is a name and a value, as in a client's key file. The guardian imports this module, so it uses only the
standard library.

Stored format: the witness file.
"""

import itertools
import socket

from food.shared.files.text_file import UnreadableFile, decode_text, read_bytes
from food.shared.net.addresses import is_numeric_address, legacy_ipv4_meaning
from food.shared.security.encryption_keys import KEY_BYTES, ClientKeys, KeyUnusable, check_access

DEFAULT_PATH = "/etc/food/witness"  # where `foodctl setup` looks for it
FILE_BYTES_MAX = 64 * 1024
ID_BYTES = 8
HOST_CHARS_MAX = 254
ADDRESSES_MAX = 8  # of one host name
NAMES = ("witness-id", "address", "server-public", "client-secret")
SKIP_WITNESS_VARIABLE = "FOOD_SKIP_WITNESS_FILE"  # if it is set, the agent's validate-all does not read the file
HINT = "run `food witness add` on the witness's host, and paste its line into `foodctl witness` on each node"


class WitnessFile:
    """A witness's ID and address, and one cluster's keys. Deliberately no tuple: printing one shows the secret key."""

    __slots__ = ("ambiguity", "host", "id", "keys", "port")

    def __init__(self, witness_id: str, host: str, port: int, keys: ClientKeys) -> None:
        self.id = witness_id
        self.host = host
        self.port = port
        self.keys = keys
        self.ambiguity = ""  # why the parsed text may not mean what its author intended

    @property
    def address(self) -> str:
        return join_address(self.host, self.port)

    def format(self) -> str:
        """Return the file's text, which contains the secret key."""
        return (
            "# food, a cluster's access to its witness. Keep it secret, and identical on the cluster's nodes.\n"
            f"witness-id {self.id}\n"
            f"address {self.address}\n"
            f"server-public {self.keys.server.hex()}\n"
            f"client-secret {self.keys.secret.hex()}\n"
        )

    @staticmethod
    def parse(text: str) -> "WitnessFile":
        """Parse the file's text, ignoring lines that a newer release has added. Raise ValueError if it is malformed.

        An ambiguous text is accepted and reported in `ambiguity`, because a pair may depend on such a stored file.
        """
        lines = [words for words in map(str.split, text.splitlines()) if words and words[0] in NAMES]
        without_comments = [[*itertools.takewhile(lambda word: not word.startswith("#"), words)] for words in lines]
        found = {words[0]: words[1] for words in (*without_comments, *lines) if len(words) == 2}
        witness_id = _hex_value(found, "witness-id", ID_BYTES).hex()
        keys = ClientKeys(_hex_value(found, "server-public", KEY_BYTES), _hex_value(found, "client-secret", KEY_BYTES))
        host, port = split_address(found.get("address", ""))
        if port is None:
            raise ValueError("its address has no port")
        file = WitnessFile(witness_id, host, port, keys)
        file.ambiguity = _describe_conflict(without_comments, found) or describe_ambiguous_host(host)
        return file

    def resolve(self) -> list[str]:
        """Return the witness's numeric addresses, IPv4 first. This may wait for DNS, and raises OSError."""
        try:
            # As bytes, the name needs no codec, which would have to be imported.
            found = socket.getaddrinfo(self.host.encode(), None, type=socket.SOCK_STREAM)
        except OSError as error:
            raise OSError(f"cannot resolve the witness's host name {self.host}: {error.strerror}") from None
        addresses = {str(entry[4][0]) for entry in found}
        return sorted(addresses, key=lambda address: (":" in address, address))[:ADDRESSES_MAX]


def _describe_conflict(lines: list[list[str]], found: dict[str, str]) -> str:
    """Describe the first line that differs from the value in use, or return "". No value is quoted: one is secret."""
    name = next((name for name, *values in lines if values != [found[name]]), "")
    return name and f"it has several different lines {name}: keep only one"


def describe_ambiguous_host(host: str) -> str:
    """Return why `host` may resolve to another machine than it seems to name, with the remedy, or ""."""
    meaning = legacy_ipv4_meaning(host)
    return meaning and f"the address {host} means {meaning}: write four decimal numbers without leading zeros"


def _hex_value(found: dict[str, str], name: str, size: int) -> bytes:
    try:
        value = bytes.fromhex(found.get(name, ""))
    except ValueError:
        value = b""
    if len(value) != size:
        raise ValueError(f"it needs a line {name} with {2 * size} hexadecimal digits")
    return value


def read_witness_file(path: str, *, may_be_ambiguous: bool = False, hint: str = HINT) -> WitnessFile:
    """Read a witness file. Raise KeyUnusable if it is unreadable, malformed, ambiguous, or open to other users."""
    try:
        data, status = read_bytes(path, FILE_BYTES_MAX)
    except UnreadableFile as error:
        raise KeyUnusable(f"witness file {path} cannot be read: {error}; {hint}") from None
    try:
        parsed = WitnessFile.parse(decode_text(data, strict=False))
    except ValueError as error:
        raise KeyUnusable(f"witness file {path} is invalid: {error if data else 'it is empty'}; {hint}") from None
    if parsed.ambiguity and not may_be_ambiguous:
        raise KeyUnusable(f"witness file {path} is ambiguous: {parsed.ambiguity}")
    check_access(path, status, "witness file")
    return parsed


def split_address(text: str) -> tuple[str, int | None]:
    """Parse HOST, HOST:PORT or [IPV6]:PORT into (host, port or None). Raise ValueError if it is malformed."""
    if is_numeric_address(bare := text.removeprefix("[").removesuffix("]")):
        return bare, None
    host, colon, port = text.rpartition(":") if ":" in text else (text, "", "")
    is_bracketed = host.startswith("[") and host.endswith("]")
    is_name = host.isascii() and host[:1].isalnum() and all(char.isalnum() or char in "-._" for char in host)
    is_host = is_numeric_address(host[1:-1]) if is_bracketed else is_name and len(host) <= HOST_CHARS_MAX
    if not is_host or (colon and not (port.isascii() and port.isdigit() and 0 < int(port[:6]) < 65536)):
        raise ValueError(f"the address {text!r:.80} is not a host name or IP address, with an optional :PORT")
    return host.strip("[]"), int(port) if colon else None


def join_address(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
