"""Read the settings that the fence gate needs while no daemon answers it (protocol.md, O10)."""

from __future__ import annotations

import os
import subprocess
from typing import NamedTuple
from xml.etree import ElementTree

from food.pacemaker.parameters import CIB_BYTES_MAX, read_clones, resolve
from food.shared.cluster.cmap import parse_cmap
from food.shared.files.text_file import UnreadableFile, read_bytes
from food.shared.host.inherited import node_environment
from food.shared.parameter_files import in_use_path
from food.shared.parameters import UNKNOWN_PATH
from food.shared.security.witness_file import read_witness_file

# The file needs no answer from Pacemaker, which is busy during a fencing. Only tests set the variable.
CIB_FILE = os.environ.get("FOOD_CIB_FILE", "/var/lib/pacemaker/cib/cib.xml")
TOOL_TIMEOUT_S = 1


class GateSettings(NamedTuple):
    here: str
    target: str
    witness_path: str  # UNKNOWN_PATH if the configuration cannot be read
    data_dir: str


def read_gate_settings(resource: str, target: str) -> GateSettings | None:
    """Return the settings, or None if no witness decides this fencing. An empty `target` means the other node."""
    here = _run("crm_node", "--name") or os.uname().nodename
    if target.lower() == here.lower():  # Pacemaker's last resort, which is no race
        return None
    try:
        given = read_clones(CIB_FILE).get(resource)
        cib = ElementTree.fromstring(read_bytes(CIB_FILE, CIB_BYTES_MAX)[0])
    except (UnreadableFile, ElementTree.ParseError):
        return GateSettings(here, target or "its peer", UNKNOWN_PATH, UNKNOWN_PATH)
    nodes = _cluster_nodes(cib)
    if given is None or len(nodes) != 2:
        return None
    values = resolve(resource, given).values
    if "witness" not in values or not int(values.get("takeover_ms", 0)):
        return None
    target = target or next(node for node in nodes if node != here)
    witness_path = _file_in_use(values["witness"], in_use_path("witness", {**values, "id": resource}))
    return GateSettings(here, target, witness_path, values.get("data_dir", f"/var/lib/food/{resource}"))


def _file_in_use(path: str, kept_path: str) -> str:
    """Return the guardian's copy of the witness file if the parameter's file is for another witness, or else `path`."""
    return path if _witness_id(kept_path) in ("", _witness_id(path)) else kept_path


def _witness_id(path: str) -> str:
    try:
        return read_witness_file(path, may_be_ambiguous=True).id
    except ValueError:
        return ""


def _cluster_nodes(cib: ElementTree.Element) -> list[str]:
    """Return the names of the nodes in Corosync's list. The CIB may still have one that was removed from there."""
    entries = [node for node in cib.iterfind("configuration/nodes/node") if node.get("type") != "remote"]
    if len(entries) > 2:
        cmap = parse_cmap(_run("corosync-cmapctl", "nodelist.node."))
        ids = {value for key, value in cmap.items() if key.endswith(".nodeid")}
        if len(ids) == 2:
            entries = [node for node in entries if node.get("id") in ids]
    return [node.get("uname", "") for node in entries]


def _run(*argv: str) -> str:
    """Return a tool's output, or "" if it fails."""
    try:
        done = subprocess.run(
            argv, capture_output=True, timeout=TOOL_TIMEOUT_S, env=node_environment(os.environ), check=True
        )
    except (OSError, subprocess.SubprocessError):
        return ""
    return os.fsdecode(done.stdout).strip()
