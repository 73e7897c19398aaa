"""The parameters: their names, limits and defaults, and how the value of each is found.

The configuration file (TOML) overrides a default, and the command line overrides the file. The agent passes the
resource's parameters on the command line. Every refusal names the parameter, its limits and the remedy.

Pure: reads text, and no files. Importing this module must stay cheap, because every start of the guardian does it. So
tomllib is imported only if there is a configuration file.
"""

from collections.abc import Callable, Mapping, Sequence

from food.shared.addresses import SOCKET_PATH_LIMIT_BYTES, is_numeric_address, parse_address
from food.shared.keys import INSECURE

Value = str | int | bool | None

LONGEST_SOCKET_NAME = "/control.sock"  # in run_dir
ID_LIMIT_BYTES = 64
ADDRESSES_MAX = 16
HOSTS_MAX, HOST_CHARS_MAX = 64, 254
IN_HOST_NAMES = str.maketrans("", "", ".-_")  # besides letters and digits
MIB_MAX = 16 * 1024 * 1024
HISTORY_MIB_MIN = 8  # even a watch that keeps up is served from the history
UNSPECIFIED = ("0.0.0.0", "::")
LOG_LEVELS = ("debug", "info", "notice", "warning", "error")
YES = ("true", "yes", "on", "1")
NO = ("false", "no", "off", "0")
FACTORS: dict[str, dict[str, float]] = {  # by a parameter's unit, and by one that people write
    "MiB": {f"{unit}{end}": 1024**power for power, unit in enumerate("mgt") for end in ("", "b", "i", "ib")},
    "ms": {"ms": 1, "s": 1_000, "sec": 1_000, "m": 60_000, "min": 60_000},
    "s": {"ms": 0.001, "s": 1, "sec": 1, "m": 60, "min": 60, "h": 3_600},
}


class BadParameter(ValueError):
    """Why a parameter cannot be used, in words for the operator."""


class Parameter:
    """One parameter. `check` turns a raw value, which is text or a TOML value, into the one that food uses."""

    __slots__ = ("check", "default", "name", "reloadable", "text", "where")

    def __init__(
        self,
        name: str,
        default: Value,
        check: Callable[[str, object], Value],
        text: str,
        *,
        reloadable: bool = False,
        where: str = "both",
    ) -> None:
        self.name = name
        self.default = default
        self.check = check
        self.text = text
        self.reloadable = reloadable  # a running daemon can take over a new value
        self.where = where  # "both", or "command line" if the configuration file must not set it

    def option(self) -> str:
        return "--" + self.name.replace("_", "-")


def _in_unit(text: str, unit: str) -> int | None:
    """What a number with a unit of its own, such as 2G or 1.5s, is in this unit; None unless that is a whole one."""
    number = text.strip().lower().rstrip("abcdefghijklmnopqrstuvwxyz")
    factor = FACTORS.get(unit, {}).get(text.strip().lower().removeprefix(number))
    try:
        found = float(number) * factor if factor else None
    except ValueError:
        return None
    return int(found) if found is not None and found.is_integer() else None


def whole(low: int, high: int, unit: str = "") -> Callable[[str, object], Value]:
    def check(name: str, raw: object) -> Value:
        limits = f"a whole number from {low} to {high}{unit and ' ' + unit}"
        value = raw
        if isinstance(raw, str) and raw.strip().isascii() and raw.strip().isdigit():
            value = int(raw.strip().lstrip("0")[:12] or 0)
        if isinstance(value, bool) or not isinstance(value, int):
            meant = _in_unit(str(raw), unit)
            advice = f"; write {meant}" if meant is not None and low <= meant <= high else ""
            raise BadParameter(f"{name} is {raw!r}: must be {limits}{advice}")
        if not low <= value <= high:
            raise BadParameter(f"{name} is {value}: must be {limits}")
        return value

    return check


def choice(*words: str) -> Callable[[str, object], Value]:
    def check(name: str, raw: object) -> Value:
        if not isinstance(raw, str) or raw.strip().lower() not in words:
            raise BadParameter(f"{name} is {raw!r}: must be one of {', '.join(words)}")
        return raw.strip().lower()

    return check


def flag(name: str, raw: object) -> Value:
    if isinstance(raw, bool):
        return raw
    word = raw.strip().lower() if isinstance(raw, str) else ""
    if word not in YES + NO:
        raise BadParameter(f"{name} is {raw!r}: must be true or false")
    return word in YES


def word(name: str, raw: object) -> Value:
    """Text without spaces or control characters."""
    if not isinstance(raw, str) or not raw or not raw.isprintable() or " " in raw:
        raise BadParameter(f"{name} is {raw!r}: must be text without spaces")
    return raw


def path(name: str, raw: object) -> Value:
    if not isinstance(raw, str) or not raw.startswith("/") or not raw.isprintable():
        raise BadParameter(f"{name} is {raw!r}: must be an absolute path, one that begins with /")
    return raw


def identifier(name: str, raw: object) -> Value:
    if not isinstance(raw, str) or not raw or "/" in raw or raw.startswith((".", "-")) or not raw.isprintable():
        raise BadParameter(f"{name} is {raw!r}: must be a resource's name, without / and not beginning with . or -")
    if len(raw.encode()) > ID_LIMIT_BYTES:
        raise BadParameter(f"{name} is {raw!r}: must be at most {ID_LIMIT_BYTES} bytes; use a shorter resource name")
    return raw


def numeric_address(name: str, raw: object) -> Value:
    found = parse_address(raw.strip()) if isinstance(raw, str) else b""
    if not any(found):  # 0.0.0.0 is refused, too, because peers and clients must be able to connect to this address
        raise BadParameter(f"{name} is {raw!r}: must be a numeric IPv4 or IPv6 address of this node")
    return str(raw).strip()


def numeric_addresses(name: str, raw: object) -> Value:
    """Addresses separated by commas. This node need not have them yet."""
    found = [part.strip() for part in raw.split(",")] if isinstance(raw, str) else []
    if not found or len(found) > ADDRESSES_MAX or not all(map(is_numeric_address, found)):
        raise BadParameter(
            f"{name} is {raw!r}: must be 1 to {ADDRESSES_MAX} numeric IPv4 or IPv6 addresses, separated by commas"
        )
    if any(address in UNSPECIFIED for address in found):
        raise BadParameter(f"{name} is {raw!r}: must be addresses that clients connect to; name each one")
    return ",".join(dict.fromkeys(found))


def host_names(name: str, raw: object) -> Value:
    """Names separated by commas."""
    found = [part.strip().lower() for part in raw.split(",")] if isinstance(raw, str) else [""]
    named = all(part.isascii() and part[:1].isalnum() and part.translate(IN_HOST_NAMES).isalnum() for part in found)
    if not named or len(found) > HOSTS_MAX or max(map(len, found)) > HOST_CHARS_MAX:
        limits = f"1 to {HOSTS_MAX} host names without ports or wildcards, separated by commas"
        raise BadParameter(f"{name} is {raw!r}: must be {limits}")
    return ",".join(dict.fromkeys(found))


PARAMETERS = (
    Parameter("id", None, identifier, "the resource's name", where="command line"),
    Parameter("config", None, path, "configuration file (TOML)", where="command line"),
    Parameter("node", None, word, "this node's name in the cluster (default from Corosync)", where="command line"),
    Parameter("run_dir", None, path, "locks and local sockets (default /run/food/ID)", where="command line"),
    Parameter("daemon", None, path, "the daemon's program (default the installed one)"),
    Parameter("address", None, numeric_address, "this node's own address (default from Corosync's node list)"),
    Parameter(
        "client_addresses",
        None,
        numeric_addresses,
        "additional addresses for clients, such as a virtual IP",
        reloadable=True,
    ),
    # Three ports in a row are used: log, peers, clients.
    Parameter("port", 9999, whole(1, 65533), "first of three TCP ports: log, peers, clients"),
    Parameter("etcd_port", None, whole(1, 65535), "port for etcd clients, usually 2379 (default off)"),
    Parameter(
        "etcd_local",
        "open",
        choice("open", "group", "certificate"),
        "who is served there on loopback: open (every user), group (as at client.sock), or certificate",
    ),
    Parameter("etcd_hosts", None, host_names, "more names that clients on loopback may call this node by"),
    Parameter("etcd_cert", None, path, "certificate of the etcd port (PEM)"),
    Parameter("etcd_key", None, path, "its key (PEM), which `user` can read"),
    Parameter("etcd_ca", None, path, "authorities that sign client certificates (PEM)"),
    Parameter("etcd_crl", None, path, "list of the clients' certificates that were withdrawn (PEM or DER)"),
    Parameter("etcd_tls12", False, flag, "allow TLS 1.2 at the etcd port, for clients that know no 1.3"),
    Parameter("etcd_progress_s", 600, whole(1, 86_400, "s"), "time between progress reports to quiet watches"),
    Parameter("metrics_port", None, whole(1, 65535), "port for /metrics and the health pages, usually 2381"),
    Parameter("data_dir", None, path, "directory of the store (default /var/lib/food/ID)"),
    Parameter(
        "key_file",
        None,
        path,
        "the cluster's secret, the same on every node (default /etc/corosync/authkey)",
        reloadable=True,
    ),
    Parameter(
        "plaintext",
        "no",
        choice("no", INSECURE),
        f"{INSECURE}: no keys; anybody who reaches the ports can read and write everything",
        reloadable=True,
    ),
    Parameter("user", "food", word, "the user that the daemon runs as"),
    Parameter(
        "watchdog_ms",
        1500,
        whole(300, 600_000, "ms"),
        "a daemon whose main loop stalls for this long is killed",
        reloadable=True,
    ),
    Parameter(
        "isolation_ms",
        1500,
        whole(300, 600_000, "ms"),
        "a primary that reaches no majority for this long gives up its role",
        reloadable=True,
    ),
    Parameter(
        "quota_mib",
        None,
        whole(1, MIB_MAX, "MiB"),
        "size of the store beyond which writes that need room are refused (default from the members' memory)",
        reloadable=True,
    ),
    Parameter(
        "history_mib",
        None,
        whole(HISTORY_MIB_MIN, MIB_MAX, "MiB"),
        "memory for past changes, which watches need (default from this node's memory, at most 256)",
        reloadable=True,
    ),
    Parameter(
        "external",
        False,
        flag,
        "food is started outside Pacemaker, and waits until a resource adopts it",
        where="command line",
    ),
    Parameter("degraded", False, flag, "report degraded states to Pacemaker (190, 191)", reloadable=True),
    Parameter("log_level", "info", choice(*LOG_LEVELS), "lowest level that is logged", reloadable=True),
)
BY_NAME = {parameter.name: parameter for parameter in PARAMETERS}
RELOADABLE = tuple(parameter.name for parameter in PARAMETERS if parameter.reloadable)
IN_CONFIG = tuple(parameter.name for parameter in PARAMETERS if parameter.where == "both")


def read_arguments(argv: Sequence[str]) -> tuple[dict[str, str], set[str]]:
    """`--name value`, `--name=value` and `--switch`, as (parameters by name, switches). The last value counts."""
    values: dict[str, str] = {}
    switches: set[str] = set()
    words = iter(argv)
    for option in words:
        name, separator, value = option.partition("=")
        key = name[2:].replace("-", "_")
        if not name.startswith("--") or (key not in BY_NAME and separator):
            raise BadParameter(f"{option!r} is not an option; --help lists them")
        if key not in BY_NAME:
            switches.add(key)
            continue
        if not separator:
            following = next(words, None)
            if following is None or following.startswith("--"):
                raise BadParameter(f"{option} needs a value")
            value = following
        values[key] = value
    return values, switches


def read_config(text: str) -> dict[str, object]:
    """The parameters in the configuration file's text. Their names are checked here, and their values in `settle`."""
    import tomllib  # takes 10 ms

    try:
        found = tomllib.loads(text)
    except RecursionError:
        raise BadParameter("the configuration file is not TOML that food reads: it is nested too deeply") from None
    except ValueError as error:
        form = 'write lines such as port = 9999 and data_dir = "/srv/food"'
        if "\u00a0" in text:  # as text from a web page has them
            form = "replace the no-break spaces with ordinary ones"
        raise BadParameter(f"the configuration file is not TOML: {error}; {form}") from None
    for name in found:
        if isinstance(found[name], dict):
            raise BadParameter(f"the configuration file has a section {name!r}: set the parameters without one")
        if name not in IN_CONFIG and (meant := name.lower().replace("-", "_")) in IN_CONFIG:
            raise BadParameter(f"the configuration file sets {name!r}: did you mean {meant}?")
        if name not in IN_CONFIG:
            raise BadParameter(f"the configuration file sets {name!r}: may set only {', '.join(IN_CONFIG)}")
    return found


def refuse(parameter: Parameter, error: BadParameter) -> Value:
    raise error


def settle(
    arguments: Mapping[str, object],
    config: Mapping[str, object],
    replace: Callable[[Parameter, BadParameter], Value] = refuse,
) -> dict[str, Value]:
    """The value of every parameter. Raises BadParameter, unless `replace` has another value for a wrong one."""
    settled: dict[str, Value] = {}
    for parameter in PARAMETERS:
        value = parameter.default
        for source in (config, arguments):
            if source.get(parameter.name) not in (None, ""):
                try:
                    value = parameter.check(parameter.name, source[parameter.name])
                except BadParameter as error:
                    value = replace(parameter, error)
        settled[parameter.name] = value
    if settled["id"] is None:
        raise BadParameter("id is missing: give the resource's name with --id")
    if settled["plaintext"] == INSECURE and settled["key_file"]:
        both = BadParameter(f"key_file and plaintext={INSECURE} exclude each other: unset one of them")
        settled["plaintext"] = replace(BY_NAME["plaintext"], both)
    certificates = [bool(settled[name]) for name in ("etcd_cert", "etcd_key", "etcd_ca")]
    if any(certificates) and not all(certificates):
        raise BadParameter("etcd_cert, etcd_key and etcd_ca belong together: set all three, or none")
    port = int(settled["port"] or 0)
    if settled["etcd_port"] in range(port, port + 3):
        raise BadParameter(
            f"etcd_port is {settled['etcd_port']}: food itself uses {port} to {port + 2}; choose another, usually 2379"
        )
    if settled["metrics_port"] and settled["metrics_port"] in (*range(port, port + 3), settled["etcd_port"]):
        raise BadParameter(f"metrics_port is {settled['metrics_port']}: food uses that port; choose another, say 2381")
    if not any(certificates) and (settled["etcd_crl"] or settled["etcd_local"] == "certificate"):
        which = "etcd_crl" if settled["etcd_crl"] else "etcd_local=certificate"
        raise BadParameter(f"{which} needs certificates: set etcd_cert, etcd_key and etcd_ca")
    settled["run_dir"] = settled["run_dir"] or f"/run/food/{settled['id']}"
    settled["data_dir"] = settled["data_dir"] or f"/var/lib/food/{settled['id']}"
    if len((str(settled["run_dir"]) + LONGEST_SOCKET_NAME).encode()) > SOCKET_PATH_LIMIT_BYTES:
        raise BadParameter(
            f"run_dir is {settled['run_dir']!r}: too long for a socket's path, which is at most"
            f" {SOCKET_PATH_LIMIT_BYTES} bytes; use a shorter directory or resource name"
        )
    return settled


def usage() -> str:
    lines = ["food --id ID [options]", ""]
    for parameter in PARAMETERS:
        default = "" if parameter.default is None else f" (default {str(parameter.default).lower()})"
        lines.append(f"  {parameter.option() + ' …':22}{parameter.text}{default}")
    lines += [
        "",
        "  --foreground          stay attached to the terminal and log to standard error",
        "  --check               check the parameters, start nothing",
        "  --clear               remove this node's promotion score and attributes, start nothing",
        "  --version, --help",
        "",
        "food dev [DIR]          one node for development, without root and Pacemaker; the data is in DIR",
        "food install            install the agent, the unit and the man pages on this node; --remove removes them",
        "food salvage DIR FILE   write the keys of a stopped node to a backup file, with little memory",
    ]
    return "\n".join(lines)
