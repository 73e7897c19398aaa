"""Validate the parameters against this node, at startup and for `food --check` (the agent's validate-all).

`validate` rejects every error, whereas a start tolerates some. It replaces an invalid reloadable value (last_good.py).
It leaves the address to the daemon, which waits a while for it. It leaves the gateway's ports and certificates
to the gateway, which reports errors in the food-state node attribute, because they must not keep the store down.
Nor must the witness file, which witness_watch.py reports. Nor must a line in the unit's options that systemd skips, if
the node has been running with it: start_check.py reports that.
"""

import contextlib
import errno
import os
import socket
import sys
from collections.abc import Mapping

from food.guardian.daemon_process import start_child
from food.guardian.processes import Owner, package_command
from food.guardian.startup.preflight import (
    EXIT_ARGUMENTS,
    EXIT_INSTALLED,
    StartRefused,
    check_directory,
    check_program,
    find_owner,
    find_user,
    read_secret,
)
from food.guardian.startup.store_location import check_location, has_store, location_file
from food.shared.parameter_files import read_config_file
from food.shared.parameters import BY_NAME, GATEWAY, InvalidParameter, Value, parse_arguments, resolve_parameters
from food.shared.security.encryption_keys import CLUSTER_SECRET
from food.shared.security.witness_file import SKIP_WITNESS_VARIABLE, read_witness_file
from food.shared.unit_options import PATH as OPTIONS_PATH
from food.shared.unit_options import read_options

FIRST_FREE_PORT = "/proc/sys/net/ipv4/ip_unprivileged_port_start"
PRIVILEGED_PORTS = 1024  # unless that file says otherwise
ERRORS_BYTES_MAX = 64 * 1024


def check_start_and_find_owner(resolved: Mapping[str, Value]) -> Owner:
    """Check that food can start with these parameters, without changing anything, and return the daemon's user.

    Raises StartRefused or InvalidParameter.
    """
    resource, data_dir = str(resolved["id"]), str(resolved["data_dir"])
    if resolved["external"] and not has_store(data_dir):  # a skipped line may name the directory that has it
        read_unit_options(resource)
    owner = find_owner(str(resolved["user"]))
    check_program(resolved["daemon"])
    _check_ports(resolved, ["port"], owner)
    record_path = location_file(resource, str(resolved["run_dir"]))
    check_location(
        record_path,
        data_dir,
        identify=lambda directory: _inspect_stores(owner, directory),
        is_up_to_date=lambda copy, original: _inspect_stores(owner, copy, original) == "True",
    )
    check_directory(data_dir, owner)
    return owner


def validate(given: Mapping[str, object]) -> None:
    """Check all parameters strictly, rejecting even those that a start would replace or only report.

    A user other than root gets the checks that this user can make. Raises StartRefused, InvalidParameter, KeyMissing or
    KeyUnusable.
    """
    if _needs_root_to_read(given.get("config")):
        validate_without_host(given)
        return
    resolved = _read_config_and_resolve(given)
    _check_witness_file(resolved)
    if resolved["external"]:  # the daemon is started with the unit's options, not with these
        import shlex

        try:
            options, _ = parse_arguments(shlex.split(read_unit_options(str(resolved["id"]))))
        except ValueError as error:
            raise InvalidParameter(f"invalid options of food@{resolved['id']}.service: {error}") from None
        if not options:
            return  # a drop-in file of the unit may set them
        resolved = _read_config_and_resolve({"id": resolved["id"], "external": True, **options})
        _check_witness_file(resolved)
    owner = check_start_and_find_owner(resolved) if _can_run_as(str(resolved["user"])) else None
    if not _needs_root_to_read(resolved["key_file"] or CLUSTER_SECRET):
        read_secret(resolved)  # raises if it is missing or unusable
    _check_address(str(resolved["address"] or ""))
    if owner and (resolved["etcd_port"] or resolved["etcd_cert"] or resolved["metrics_port"]):
        check_gateway(resolved, owner)


def validate_without_host(given: Mapping[str, object]) -> None:
    """Check the parameters without looking at this node, as for OCF_CHECK_LEVEL=0. Raises InvalidParameter."""
    if not given.get("config"):
        resolve_parameters(given, {})
        return
    # The file may complete these values, as with the key of a certificate, so they cannot be checked together.
    for name, value in given.items():
        if value not in (None, ""):
            BY_NAME[name].parse(value)


def _can_run_as(user: str) -> bool:
    return os.geteuid() in (0, find_user(user).pw_uid)


def _needs_root_to_read(path: object) -> bool:
    """Return whether permissions keep a user other than root from reading a file, or from seeing if it exists."""
    if not path or os.geteuid() == 0:
        return False
    try:
        os.close(os.open(str(path), os.O_RDONLY | os.O_NONBLOCK | os.O_NOCTTY))
    except OSError as error:
        return error.errno == errno.EACCES
    return False


def _check_witness_file(resolved: Mapping[str, Value]) -> None:
    path = resolved["witness"]
    if path and not os.environ.get(SKIP_WITNESS_VARIABLE) and not _needs_root_to_read(path):
        read_witness_file(str(path), hint="copy it from a node that has it")  # an exit reason must be short


def _read_config_and_resolve(given: Mapping[str, object]) -> dict[str, Value]:
    return resolve_parameters(given, read_config_file(str(given.get("config") or "")))


def _inspect_stores(owner: Owner, *directories: str) -> str:
    """Return what food/daemon/storage/__main__.py finds in the directories, as the daemon's user, or "" if it fails."""
    status, result = _run_as(owner, [*package_command("food.daemon.storage"), *directories])
    return "" if status else result


def _run_as(owner: Owner, argv: list[str]) -> tuple[int, str]:
    """Run a program as the user `owner`, and return its exit status and its standard error."""
    reading, writing = os.pipe()
    pid = start_child(argv, owner, writing, lambda: None)
    os.close(writing)
    with open(reading, "rb") as errors:
        message = errors.read(ERRORS_BYTES_MAX).decode(errors="replace").strip()
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), message


def read_unit_options(resource: str) -> str:
    """Return the options of the resource's systemd unit.

    Raises InvalidParameter if the options file sets something that systemd does not pass on.
    """
    try:
        return read_options(resource, BY_NAME)
    except ValueError as error:
        if getattr(error, "errno", None) == errno.EACCES:  # systemd reads it as root, and this process is not root
            return ""
        raise InvalidParameter(f"{OPTIONS_PATH.format(resource)}: {error}") from None


def _check_ports(resolved: Mapping[str, Value], names: list[str], owner: Owner) -> None:
    for name in names:
        port = int(resolved[name] or PRIVILEGED_PORTS)
        if (
            port < PRIVILEGED_PORTS
            and owner.uid
            and not resolved.get("daemon")
            and port < (first := _first_free_port())
        ):
            raise InvalidParameter(f"{name} is {port}: user {owner.name} may listen only on ports {first} and above")


def _first_free_port() -> int:
    with contextlib.suppress(OSError):
        os.getxattr(sys.executable, "security.capability")
        return 0  # setcap may have allowed all ports
    with contextlib.suppress(OSError), open(FIRST_FREE_PORT, "rb") as file:
        return int(file.readline())
    return PRIVILEGED_PORTS


def _check_address(address: str) -> None:
    if not address:
        return
    try:
        with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as trial:
            trial.bind((address, 0))
    except OSError as error:
        raise InvalidParameter(
            f"address is {address}: {error.strerror}; use an IP address of this node, or unset it"
        ) from None


def gateway_options(resolved: Mapping[str, Value]) -> list[str]:
    """Return the gateway's arguments for the parameters that it uses."""
    arguments = [] if resolved["etcd_port"] else ["--port", "0"]
    for name in GATEWAY:
        option, value = BY_NAME[name].gateway_option, resolved[name]
        if value is not None and value is not False:
            arguments += [option] if value is True else [option, str(value)]
    return arguments


def check_gateway(resolved: Mapping[str, Value], owner: Owner) -> None:
    """Run the gateway with --check as the daemon's user, to verify that it can load its modules and certificates."""
    _check_ports(resolved, ["etcd_port", "metrics_port"], owner)
    argv = [*package_command("food.gateway"), "--check", "--daemons", "", *gateway_options(resolved)]
    status, message = _run_as(owner, argv)
    if status:
        raise StartRefused(
            EXIT_ARGUMENTS if status == EXIT_ARGUMENTS else EXIT_INSTALLED,
            message or "the etcd gateway's self-check failed",
        )
