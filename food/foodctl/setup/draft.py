"""A private copy of the CIB on which `foodctl setup` runs its commands, and the atomic commit of the result."""

from __future__ import annotations

import glob
import os
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from xml.etree import ElementTree
from xml.etree.ElementTree import Element, SubElement

from food.client.errors import OutcomeUnknown, Refused, Unavailable
from food.foodctl.messages import warn
from food.pacemaker import cli, instances
from food.pacemaker.cib import Cib
from food.pacemaker.facts.queries import read_cib

SCRATCH_PREFIX = "/run/foodctl-setup-"  # followed by the process ID
CRM_EX_OLD = 103  # the patch was made for an older version of the CIB
FILES_DIFFER = 1  # crm_diff's exit code
PATCH_ATTEMPTS_MAX = 50  # each fails only if the status section changes between two calls of cibadmin
PEER_TIMEOUT_S = 5.0  # a node that has just died never replies
QUERY_VERSION = ("cibadmin", "--query", "--xpath=/cib", "--no-children")


@contextmanager
def scratch_directory() -> Iterator[str]:
    """Provide a private directory for the temporary files of this process, and remove those of killed runs.

    The files are copies of the CIB, which has the fence devices' passwords.
    """
    own = f"{SCRATCH_PREFIX}{os.getpid()}"
    for path in glob.glob(f"{glob.escape(SCRATCH_PREFIX)}[0-9]*"):
        if path == own or not os.path.exists(f"/proc/{path.removeprefix(SCRATCH_PREFIX)}"):
            shutil.rmtree(path, ignore_errors=True)
    os.mkdir(own, 0o700)
    try:
        yield own
    finally:
        shutil.rmtree(own, ignore_errors=True)


class Draft:
    """A copy of the CIB `base` in `directory`. `cib` is its current content."""

    def __init__(self, base: Cib, directory: str) -> None:
        self.cib = self._base = base
        self._directory = directory
        self._path = self._write("draft", base.root)

    def run(self, command: str) -> None:
        """Run a shell command on the copy. It may use only Pacemaker's own tools, because pcs ignores CIB_file."""
        try:
            cli.run("sh", "-c", command, CIB_file=self._path)
        except cli.CliFailed as error:
            reason = str(error).removeprefix("sh: ")
            raise Refused(f"nothing was changed: Pacemaker does not accept `{command}`: {reason}") from None
        self.cib = Cib(ElementTree.parse(self._path).getroot())

    def commit(self) -> bool:
        """Apply the differences to the cluster as one patch. Return False if the plan's premises no longer hold.

        Pacemaker applies a patch only to the version that it names. Raises OutcomeUnknown if it may have been applied.
        """
        old, new = (
            self._write(name, self._configuration(cib)) for name, cib in (("old", self._base), ("new", self.cib))
        )
        changes = ElementTree.fromstring(
            cli.run("crm_diff", "--no-version", "--original", old, "--new", new, accepted=(FILES_DIFFER,))
        ).findall("change")
        for _ in range(PATCH_ATTEMPTS_MAX):
            live = read_cib()
            if _premises(live) != _premises(self._base):
                return False
            if self._send_patch(live.root, changes):
                for node in sorted(_online_nodes(live) - live.remote_nodes()):
                    self._ensure_patched(node, changes)
                return True
        raise Unavailable("nothing was changed: the cluster's status changes all the time. Run the command again later")

    def _send_patch(self, version: Element, changes: list[Element]) -> bool:
        """Send all nodes a patch for this version of the CIB. Return whether the local node has applied it."""
        try:
            cli.run("cibadmin", "--patch", "--xml-file", self._write("patch", _patch(version, changes)))
        except Unavailable as error:
            if isinstance(error, cli.CliFailed) and error.status == CRM_EX_OLD:
                return False
            raise OutcomeUnknown(f"{error}; the plan may have been applied: run the command again") from None
        return True

    def _ensure_patched(self, node: str, changes: list[Element]) -> None:
        """Repeat the patch for a node that has rejected it. The nodes that have applied it reject the repetition.

        Each node compares a patch with its own `num_updates`, which can differ between nodes after one has joined.
        cibadmin reports only the local result, and a DC that has missed a patch keeps acting on the old configuration.
        """
        for _ in range(PATCH_ATTEMPTS_MAX):
            try:
                version = _read_version(node)
            except (Unavailable, ElementTree.ParseError) as error:
                # The node may have failed, and then gets the newest CIB when it joins. Or cibadmin cannot ask it.
                warn(
                    f"cannot verify that {node} has applied the plan ({error}). If `{shlex.join(QUERY_VERSION)}` shows"
                    " a lower epoch there than here, restart Pacemaker on that node"
                )
                return
            if _epochs(version) != _epochs(self._base.root):
                return
            self._send_patch(version, changes)
        raise OutcomeUnknown(f"the plan was applied here, but not on {node}: restart Pacemaker on that node")

    def _configuration(self, cib: Cib) -> Element:
        """Return the CIB without its status, and with the base's root attributes, which every write updates."""
        root = Element("cib", self._base.root.attrib)
        root.extend(cib.root.iterfind("configuration"))
        return root

    def _write(self, name: str, root: Element) -> str:
        path = f"{self._directory}/{name}.xml"
        ElementTree.ElementTree(root).write(path, "utf-8")
        return path


def _premises(cib: Cib) -> tuple[list[str | None], set[str]]:
    """Return the configuration's version, the quorum and the online nodes. A node can fail while the question waits."""
    return [*_epochs(cib.root), cib.root.get("have-quorum")], _online_nodes(cib)


def _epochs(root: Element) -> list[str | None]:
    return [root.get("admin_epoch"), root.get("epoch")]


def _online_nodes(cib: Cib) -> set[str]:
    return {node for node in cib.names.values() if instances.is_online(cib, node)}


def _read_version(node: str) -> Element:
    """Return the root element of a node's own CIB. Pacemaker 3.0.2 deprecates `--node`, and has no replacement."""
    return ElementTree.fromstring(cli.run(*QUERY_VERSION, f"--node={node}", timeout_s=PEER_TIMEOUT_S))


def _patch(live: Element, changes: list[Element]) -> Element:
    """Return a patch that applies only to this version of the CIB.

    The version includes `num_updates`, which counts the changes of the status: newer Pacemakers need all three numbers.
    """
    source = {name: live.get(name, "0") for name in ("admin_epoch", "epoch", "num_updates")}
    patch = Element("diff", format="2")
    version = SubElement(patch, "version")
    SubElement(version, "source", source)
    SubElement(version, "target", source | {"epoch": str(int(source["epoch"]) + 1), "num_updates": "0"})
    patch.extend(changes)
    return patch
