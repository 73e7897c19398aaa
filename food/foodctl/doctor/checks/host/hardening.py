"""Findings about this node's hardening: FIPS mode, fapolicyd and SELinux."""

from __future__ import annotations

import importlib.util
import os
import pwd
import re
import subprocess
import sys
from collections.abc import Iterator, Mapping

from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.facts.model import Facts, FoodResource
from food.shared.host import fapolicyd
from food.shared.host.blake2b_check import blake2b_error

PACKAGES = (
    "food",
    "zmq",
    "msgpack",
    "sortedcontainers",
    "cryptography",
    "hpack",
    "prometheus_client",
    "uvloop",
    "wsproto",
    "h11",
)
# fapolicyd denies with EPERM, file modes with EACCES. It may take source for plain text, and still deny the bytecode.
PRINT_DENIED_DIRECTORIES = r"""
import errno, os, re, sys
def is_denied(path):
    try:
        open(path, "rb").close()
    except OSError as error:
        return error.errno == errno.EPERM
for top in sys.argv[1:]:
    paths = [os.path.join(directory, name) for directory, _, names in os.walk(top) for name in names]
    for kind, suffix in (("code", r"\.(py|so[.\d]*)$"), ("bytecode", r"\.pyc$")):
        if any(is_denied(path) for path in paths if re.search(suffix, path)):
            print(kind, top)
            break
"""
PROBE_S = 120.0  # fapolicyd inspects each of about a thousand files
AUDIT_LOG = "/var/log/audit/audit.log"
AUDIT_TAIL_BYTES = 4 * 1024 * 1024
DENIAL_AGE_MAX_S = 3600  # an older denial may have been fixed


def examine(facts: Facts, food: FoodResource, parameters: Mapping[str, str]) -> Iterator[Finding]:
    name, user = food.resource.id, parameters.get("user", "food")
    if refusal := blake2b_error():
        yield Finding(
            DANGER,
            "fips-mode",
            f"food cannot start on {facts.local}: its Python has no working BLAKE2b hash, as in FIPS mode",
            refusal,
        )
    if fapolicyd.is_running() and (denied := _denied_code(user)):
        if code := [path for path, kind in denied.items() if kind == "code"]:
            harm = f"{', '.join(code)}, so {name} cannot start or restart"
        else:
            harm = f"the bytecode in {', '.join(denied)}, so {name} starts slowly"
        yield Finding(
            DANGER if code else WARNING,
            "fapolicyd",
            f"fapolicyd keeps the user {user} from loading {harm} on {facts.local}",
            "Trust the files, on every node and after every upgrade",
            fapolicyd.command_to_trust(sys.executable, denied),
        )
    if clients := _denied_by_selinux(name, facts.now):
        yield Finding(
            WARNING,
            "selinux-denial",
            f"within the last hour, SELinux on {facts.local} denied {', '.join(clients)} access to the client socket"
            f" of {name}",
            f"Let the denied clients use TCP and a key file, or run them unconfined. The denials are in {AUDIT_LOG}",
        )


def _denied_code(user: str) -> dict[str, str]:
    """Return the directories of food's Python packages in which fapolicyd keeps `user` from opening a file.

    Each maps to "code" if a source file or library is denied, or to "bytecode" if only .pyc files are. The result is
    empty if the check cannot be run.
    """
    specs = filter(None, map(importlib.util.find_spec, PACKAGES))
    directories = [path for spec in specs for path in spec.submodule_search_locations or ()]
    argv = [sys.executable, "-IS", "-c", PRINT_DENIED_DIRECTORIES, *directories]
    try:
        entry = pwd.getpwnam(user)
        output = subprocess.check_output(
            argv, stderr=subprocess.DEVNULL, timeout=PROBE_S, user=entry.pw_uid, group=entry.pw_gid, extra_groups=[]
        )
    except (KeyError, OSError, subprocess.SubprocessError):
        return {}
    return {path: kind for kind, _, path in (line.partition(" ") for line in os.fsdecode(output).splitlines())}


def _denied_by_selinux(resource: str, now: float) -> list[str]:
    """Return the programs, with their domains, that were recently denied the resource's client.sock or directory."""
    try:
        with open(AUDIT_LOG, "rb") as log:
            log.seek(max(os.fstat(log.fileno()).st_size - AUDIT_TAIL_BYTES, 0))
            text = log.read(AUDIT_TAIL_BYTES).decode(errors="replace")
    except OSError:
        return []
    clients = set()
    for logged_at, record in re.findall(r"type=AVC msg=audit\((\d+)\.[\d:]+\): avc: +denied (.*)", text):
        fields = dict(re.findall(r'(\w+)="?([^"\s]*)', record))
        # Only a denied connect has the whole path. A denied file or directory has its name and its label.
        is_socket = fields.get("path", "").endswith(f"/run/food/{resource}/client.sock") or (
            fields.get("name") in ("client.sock", "food", resource)
            and re.search(r":(cluster_)?var_run_t:", fields.get("tcontext", ""))
        )
        domain = re.search(r":(\w+_t)\b", fields.get("scontext", ""))
        if is_socket and domain and fields.get("permissive") != "1" and now - int(logged_at) <= DENIAL_AGE_MAX_S:
            clients.add(f"{fields.get('comm', 'a program')} ({domain[1]})")
    return sorted(clients)
