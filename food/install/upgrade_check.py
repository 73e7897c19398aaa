"""Refuse an upgrade that would interrupt the service. Every installer runs this check before it changes anything.

A deb or RPM package must run it before its files are unpacked, so deploy/package copies this module into the package's
script, with the value of PREVIOUS_RELEASE. It therefore uses only the standard library and the node's programs.
"""

from __future__ import annotations

import fcntl
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from food import PREVIOUS_RELEASE

RUN = Path("/run/food")
WITNESS_LOCK = Path("/var/lib/food-witness/run/daemon.lock")  # of food-witness.service
UNIT_OPTIONS = Path("/etc/default")
BACKUP_SUFFIXES = ("~", ".bak", ".old", ".orig", ".save")  # of copies made while editing such a file  # compat: 0.10
# Where `food install`, a deb package and an RPM package put the library. The first one hides the others.
LIBRARIES = ("usr/local/lib/food", "usr/lib/python3/dist-packages", "usr/lib/python3.*/site-packages")
COMMAND_PATH = "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
TIMEOUT_S = 60.0
LAST_WITH_OPEN_PORT = "0.10.0"  # `open` was the default of etcd_local until then  # compat: 0.10

Parameters = dict[str, str]


class Outcome(NamedTuple):
    refusal: str = ""
    warning: str = ""


def check() -> Outcome:
    """Return why this version must not replace the food that is installed here, and what could not be checked."""
    installed = read_installed_version()
    if installed is None:
        return Outcome()
    resources = read_resources()
    refusals = [*_check_running_versions(installed, resources or {})]
    warning = ""
    if _release(installed) <= _release(LAST_WITH_OPEN_PORT):
        refusals += _check_etcd_ports(resources or {})
        if resources is None:
            warning = (
                "cannot read the CIB, so food's parameters were not checked. If etcd_port is set and etcd_local is not,"
                " the new version serves only root and the group food on that port."
                " To keep it open, set etcd_local=open"
            )
    return Outcome("\n".join([*refusals, "Nothing was changed."]) if refusals else "", warning)


def main() -> int:
    """Run the check for a package's script, and return its exit code."""
    outcome = check()
    for text in filter(None, outcome):
        print(f"food: {text}", file=sys.stderr)
    return 1 if outcome.refusal else 0


def read_installed_version() -> str | None:
    """Return the version of the food that is installed here, or None if there is none."""
    for library in LIBRARIES:
        for path in Path("/").glob(f"{library}/food/__init__.py"):
            if found := re.search(r'(?m)^__version__ = "(.*)"', path.read_text("utf-8", "replace")):
                return found[1]
    return None


def _release(version: str) -> tuple[int, ...]:
    """Return a version's first two numbers, which identify its release."""
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def _run(*argv: str) -> str:
    """Return a program's output, or "" if it is missing or hangs."""
    try:  # inherited variables, such as CIB_file and FOOD_ENDPOINTS, could lead to another cluster
        done = subprocess.run(argv, env={"PATH": COMMAND_PATH}, capture_output=True, timeout=TIMEOUT_S, check=False)
    except (OSError, subprocess.TimeoutExpired):
        return ""
    return done.stdout.decode(errors="replace")


def read_resources() -> dict[str, Parameters] | None:
    """Return the parameters of each food resource in the CIB, by its ID, or None if the CIB cannot be read."""
    if not shutil.which("cibadmin", path=COMMAND_PATH):
        return {}  # the host of a witness or a client
    try:
        return parse_resources(_run("cibadmin", "--query", "--scope", "resources"))
    except ElementTree.ParseError:
        return None


def parse_resources(text: str) -> dict[str, Parameters]:
    """Return the parameters of each food resource in the CIB's resources section, including inherited ones."""
    section = ElementTree.fromstring(text)
    by_id = {element.get("id"): element for element in section.iter() if element.get("id")}
    parents = {child: parent for parent in section.iter() for child in parent}

    def resolve(element: ElementTree.Element) -> ElementTree.Element:
        return by_id.get(element.get("id-ref"), element)

    resources = {}
    for primitive in section.iter("primitive"):
        template = by_id.get(primitive.get("template"), primitive)
        if (template.get("provider"), template.get("type")) != ("food", "food"):
            continue
        owners = [primitive, template]  # the first one that sets a parameter wins
        ancestor = primitive
        while (ancestor := parents[ancestor]) is not section:
            owners.append(ancestor)
        parameters: Parameters = {}
        for attributes in (resolve(found) for owner in owners for found in owner.findall("instance_attributes")):
            for pair in map(resolve, attributes.findall("nvpair")):
                parameters.setdefault(pair.get("name", ""), pair.get("value", ""))
        resources[primitive.attrib["id"]] = parameters
    return resources


# --- A running food that is older than the previous release ---


def _check_running_versions(installed: str, resources: dict[str, Parameters]) -> Iterator[str]:
    """Yield a refusal for each resource, and for this host's witness, that runs a release before the previous one."""
    running = running_resources()
    for name in sorted({*resources, *running}):
        versions = _ask_versions("--id", name)
        if not versions and name in running:
            versions = {"this node": installed}
        if too_old := _describe_too_old(versions):
            stop = f"pcs resource disable {name} && crm_resource --wait"
            if resources.get(name, {}).get("external", "").lower() in ("true", "yes", "on", "1"):
                stop += f", and on every node systemctl stop food@{name}"
            yield (
                f"{too_old}. Either upgrade all nodes to {PREVIOUS_RELEASE} first, or upgrade with a full stop."
                f" For that, stop the resource before you install on any node: {stop}"
            )
    if is_held(WITNESS_LOCK):
        versions = _ask_versions("--endpoints", str(WITNESS_LOCK.with_name("client.sock")))
        if too_old := _describe_too_old({"this host as a witness": next(iter(versions.values()), installed)}):
            yield (
                f"{too_old}. Either upgrade it to {PREVIOUS_RELEASE} first, or stop it before you install:"
                " systemctl stop food-witness"
            )


def _ask_versions(*options: str) -> dict[str, str]:
    """Return the version that each reachable daemon runs, by node. It may differ from the installed one."""
    with suppress(ValueError, LookupError, TypeError):  # the installed foodctl is broken, or cannot find the resource
        answers = json.loads(_run("foodctl", *options, "--output", "json", "status"))["answers"]
        return {answer["node"]: answer["self"]["version"] for answer in answers.values() if answer}
    return {}


def _describe_too_old(versions: dict[str, str]) -> str:
    """Return a sentence about those of the nodes' versions that are older than the previous release, or ""."""
    too_old = {node: version for node, version in versions.items() if _release(version) < _release(PREVIOUS_RELEASE)}
    if not too_old:
        return ""
    return (
        f"version {min(too_old.values(), key=_release)} runs on {', '.join(sorted(too_old))},"
        f" and the new version cannot run beside one that is older than {PREVIOUS_RELEASE}"
    )


def running_resources() -> list[str]:
    """Return the names of the resources whose guardian or daemon runs on this node."""
    return sorted({lock.parent.name for lock in RUN.glob("*/*.lock") if is_held(lock)})


def is_held(lock: Path) -> bool:
    try:  # the directory belongs to the daemon's user, who could put a link or a named pipe there
        descriptor = os.open(lock, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return False
    try:
        fcntl.flock(descriptor, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except BlockingIOError:
        return True
    finally:
        os.close(descriptor)
    return False


# --- An etcd port that relies on the former default of etcd_local ---


def _check_etcd_ports(resources: dict[str, Parameters]) -> Iterator[str]:  # compat: 0.10
    """Yield a refusal for each resource or unit whose etcd port would stop serving some local users."""
    for name, parameters in resources.items():
        if _relies_on_open_port(parameters | _parse_options(parameters.get("args", ""))):
            yield _open_port_refusal(
                f"the resource {name}",
                f"run pcs resource update {name} etcd_local=group && crm_resource --wait",
                f"run pcs resource update {name} etcd_local=open && crm_resource --wait",
            )
    for path in sorted(UNIT_OPTIONS.glob("food@*")):
        is_backup = path.name.endswith(BACKUP_SUFFIXES) and path.name.removeprefix("food@") not in resources
        if path.is_file() and not is_backup and _relies_on_open_port(_read_unit_options(path)):
            yield _open_port_refusal(
                str(path),
                "add --etcd-local group to FOOD_OPTIONS on every node",
                "add --etcd-local open there",
            )


def _open_port_refusal(subject: str, to_restrict: str, to_keep: str) -> str:
    return (
        f"{subject} has etcd_port but no etcd_local, so every local user may use that port. The new version would"
        " serve only root and the group food there, and lock out clients such as Patroni. Choose before you install."
        " Either choice needs a restart of food on all nodes, so pause Patroni first, as the changelog shows.\n"
        f"  To restrict the port: add the clients' accounts to the group food on every node, and {to_restrict}\n"
        f"  To keep it open: {to_keep}"
    )


def _relies_on_open_port(parameters: Parameters) -> bool:
    """Return whether these parameters, with the configuration file that they name, set etcd_port but not etcd_local."""
    names = {name for name, value in parameters.items() if value}
    with suppress(OSError, ValueError):  # food does not start with a file that it cannot read
        if parameters.get("config"):
            config = tomllib.loads(_read_text(Path(parameters["config"])))
            names |= {name for name, value in config.items() if value != ""}
    return "etcd_port" in names and "etcd_local" not in names


def _read_unit_options(path: Path) -> Parameters:
    """Return the parameters in the last assignment to FOOD_OPTIONS in a unit's environment file."""
    assignments = re.findall(
        r"""(?m)^[ \t]*FOOD_OPTIONS[ \t]*=[ \t]*(?:"((?:[^"\\]|\\.)*)"|'([^']*)'|(.*))""",
        _read_text(path).replace("\\\n", ""),
    )
    return _parse_options("".join(assignments[-1])) if assignments else {}


def _parse_options(text: str) -> Parameters:
    """Return the parameters that a command line sets with `--name value` or `--name=value`."""
    parameters = {}
    with suppress(ValueError):  # food does not start with unbalanced quotes
        words = shlex.split(text)
        for word, following in zip(words, [*words[1:], ""], strict=False):
            option, equals, value = word.partition("=")
            if option.startswith("--"):
                parameters[option[2:].replace("-", "_")] = value if equals else following
    return parameters


def _read_text(path: Path) -> str:
    data = path.read_bytes()
    return data.decode(json.detect_encoding(data), "replace").replace("\r\n", "\n")
