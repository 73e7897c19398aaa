"""Command lines and output parsers for Pacemaker's CLI tools.

Those for peer checks are in node_state.py and fencing_history.py.
Each parser takes the exit status and the output, and returns (success, value). This module does no I/O.
"""

from __future__ import annotations

from food.shared.cluster.cluster_options import INFINITY
from food.shared.logger import escape_control_chars

TYPE_CHECKING = False
if TYPE_CHECKING:
    from xml.etree import ElementTree

Argv = list[str]
Fields = dict[str, str]  # an XML element's attributes
Element = tuple[str, Fields, tuple[tuple[str, Fields], ...]]  # tag, attributes and ancestors

EXIT_OK = 0
EXIT_NO_SUCH = 105  # CRM_EX_NOSUCH: there is no such attribute, which is a valid result and not a failure
EXIT_NOT_FOUND = 127  # the tool itself is missing


class Instance:
    """The resource and node names that identify an instance to Pacemaker's tools. A name is empty while unknown."""

    def __init__(self, resource: str, node: str = "") -> None:
        self.resource = resource
        self.node = node
        self.has_crm_master = True  # deprecated, but still shipped; crm_attribute --promotion does the same


def to_ascii(text: str) -> str:
    """Escape all but printable ASCII, as any text must be before it goes to Pacemaker.

    The tools refuse other arguments, and Pacemaker 2.1.5 writes malformed XML after such a character.
    """
    return escape_control_chars(text).encode("ascii", "backslashreplace").decode()


def parse_change(status: int, output: str) -> tuple[bool, None]:
    """Return (success, None) for a tool that changes something and has no output of interest."""
    return status == EXIT_OK, None


def parse_deletion(status: int, output: str) -> tuple[bool, None]:
    return status in (EXIT_OK, EXIT_NO_SUCH), None


def parse_xml_tree(status: int, output: str) -> tuple[bool, ElementTree.Element | None]:
    """Parse a tool's XML output into (success, its root element)."""
    if status != EXIT_OK:
        return False, None
    try:
        from xml.etree import ElementTree  # imported late, for a fast start

        return True, ElementTree.fromstring(output)
    except ImportError:  # an update of the distribution may have removed the module
        return False, None
    except (SyntaxError, ValueError):  # invalid or truncated
        return False, None


def parse_xml(status: int, output: str) -> tuple[bool, list[Element] | None]:
    """Parse a tool's XML output into (success, its elements in document order)."""
    _, root = parse_xml_tree(status, output)
    if root is None:
        return False, None
    ancestors: dict[ElementTree.Element, tuple[tuple[str, Fields], ...]] = {root: ()}
    for parent in root.iter():
        ancestors |= dict.fromkeys(parent, (*ancestors[parent], (parent.tag, parent.attrib)))
    return True, [(element.tag, element.attrib, ancestors[element]) for element in root.iter()]


# The promotion score. Its lifetime is `reboot`. crm_master's default is `forever`, and a score that outlives a
# reboot could promote a node with stale data. Only the default score is permanent, and it prevents promotion
# (controllers/default_score.py).


def set_score(instance: Instance, score: int) -> Argv:
    return [*_score_tool(instance), "-v", str(score)]


def delete_score(instance: Instance) -> Argv:
    return [*_score_tool(instance), "-D"]


def get_score(instance: Instance, node: str = "") -> Argv:
    """Return the command that reads the promotion score of `node` (by default this node) from the CIB.

    `attrd_updater -Q` would query attrd instead, which may still have a value that the CIB has lost.
    """
    return [*_promotion_tool(instance, node or instance.node, "reboot"), "-G", "-q"]


def set_default_score(instance: Instance, node: str) -> Argv:
    return [*_promotion_tool(instance, node, "forever"), "--update=-INFINITY"]


def get_default_score(instance: Instance, node: str) -> Argv:
    return [*_promotion_tool(instance, node, "forever"), "-G", "-q"]


def _promotion_tool(instance: Instance, node: str, lifetime: str) -> Argv:
    return ["crm_attribute", f"--promotion={instance.resource}", "-N", node, "-l", lifetime]


def _score_tool(instance: Instance) -> Argv:
    if instance.has_crm_master:
        return ["crm_master", "-r", instance.resource, "-N", instance.node, "-l", "reboot"]
    return _promotion_tool(instance, instance.node, "reboot")


def parse_score(status: int, output: str) -> tuple[bool, int | None]:
    """Parse crm_attribute's output into (success, score). The score is None if it is not set."""
    if status == EXIT_NO_SUCH:
        return True, None
    text = output.strip()
    if status != EXIT_OK:
        return False, None
    if text in ("INFINITY", "+INFINITY"):
        return True, INFINITY
    if text == "-INFINITY":
        return True, -INFINITY
    try:
        return True, int(text)
    except ValueError:
        return (True, None) if text in ("", "(null)") else (False, None)


# Node attributes. These, too, last until the node leaves the cluster.


def set_attribute(instance: Instance, name: str, value: str) -> Argv:
    return ["attrd_updater", "-N", instance.node, "-n", name, "-U", value]


def delete_attribute(instance: Instance, name: str) -> Argv:
    return ["attrd_updater", "-N", instance.node, "-n", name, "-D"]


def refresh_attributes(instance: Instance) -> Argv:
    return ["attrd_updater", "--refresh"]


def get_attribute(instance: Instance, name: str) -> Argv:
    return ["crm_attribute", "-N", instance.node, "-n", name, "-l", "reboot", "-G", "-q"]


def parse_attribute(status: int, output: str) -> tuple[bool, str | None]:
    """Parse crm_attribute's output into (success, value). The value is None if the attribute does not exist."""
    if status == EXIT_NO_SUCH:
        return True, None
    return (True, output.strip("\n")) if status == EXIT_OK else (False, None)


# Failures


def fail(instance: Instance) -> Argv:
    """Return the command that marks this instance as failed in Pacemaker.

    It must run as root or hacluster. For any other user, crm_resource prints success and does nothing.
    """
    return ["crm_resource", "--fail", "--resource", instance.resource, "--node", instance.node]


def get_history(instance: Instance, since: int) -> Argv:
    """Return a cibadmin query that finds the instance's operation history only if it shows the instance as healthy.

    History from before the node joined is ignored. A failure counts only from the wall-clock time `since`, because an
    older one may belong to an earlier start.
    """
    resource = instance.resource
    history = f"//node_state[@uname={xpath_literal(instance.node)}][@join='member']//lrm_resource[@id='{resource}']"
    # A probe that finds food running is listed as a failure, too, and so is a degraded state.
    is_running = " or ".join(f"@rc-code = {code}" for code in (0, 8, 190, 191))
    failed = f"*[@id='{resource}_last_failure_0'][@last-rc-change >= {since}][not({is_running})]"
    stopped = f"*[@id='{resource}_last_0'][@operation='stop' or @rc-code = 7]"
    return ["cibadmin", "--query", "--xpath", f"{history}[not({failed})][not({stopped})]"]


def parse_history(status: int, output: str) -> tuple[bool, bool]:
    """Parse cibadmin's reply to a query that matches only if the CIB shows this instance as running and healthy.

    Return (whether the query worked, whether it matched). The query is made after the daemon has failed, so a match
    means that Pacemaker does not know of that failure yet.
    """
    return status in (EXIT_OK, EXIT_NO_SUCH), status == EXIT_OK


def xpath_literal(text: str) -> str:
    """Quote text as an XPath string. XPath has no escapes, so text with a single quote needs concat()."""
    if "'" not in text:
        return f"'{text}'"
    parts = ', "\'", '.join(f"'{part}'" for part in text.split("'"))
    return f"concat({parts})"
