"""The command lines of Pacemaker's tools, and what their answers mean. Those of a look are in node_state.py.

Pure: builds lists of arguments and reads text; the tool runner runs them.
"""

Argv = list[str]

INFINITY = 1_000_000  # the greatest score
EXIT_OK = 0
EXIT_NO_SUCH = 105  # CRM_EX_NOSUCH: there is no such attribute, which is an answer and not a failure
EXIT_NOT_FOUND = 127  # the tool itself is missing


class Instance:
    """This node's instance of the resource, as Pacemaker's tools must be told. A name is empty while it is unknown."""

    __slots__ = ("has_crm_master", "node", "resource")

    def __init__(self, resource: str, node: str = "") -> None:
        self.resource = resource
        self.node = node
        self.has_crm_master = True  # deprecated, but still shipped; crm_attribute --promotion does the same


def parse_change(status: int, output: str) -> tuple[bool, None]:
    """Like all functions named read_…: (whether the tool did its work, what it found out)."""
    return status == EXIT_OK, None


def parse_deletion(status: int, output: str) -> tuple[bool, None]:
    return status in (EXIT_OK, EXIT_NO_SUCH), None


# The promotion score. Its lifetime is `reboot`. crm_master's default is `forever`, and a score that outlives a
# reboot promotes a node that knows nothing. Only the floor is permanent, and it promotes nobody
# (controllers/default_score.py).


def set_score(instance: Instance, score: int) -> Argv:
    return [*_score_tool(instance), "-v", str(score)]


def delete_score(instance: Instance) -> Argv:
    return [*_score_tool(instance), "-D"]


def get_score(instance: Instance, node: str = "") -> Argv:
    """The score of this node, or of another one.

    Reads the CIB. `attrd_updater -Q` would ask attrd, which may still believe what the CIB has lost.
    """
    return [
        "crm_attribute",
        f"--promotion={instance.resource}",
        "-N",
        node or instance.node,
        "-l",
        "reboot",
        "-G",
        "-q",
    ]


def set_default_score(instance: Instance, node: str) -> Argv:
    return [*_floor_tool(instance, node), "--update=-INFINITY"]


def get_default_score(instance: Instance, node: str) -> Argv:
    return [*_floor_tool(instance, node), "-G", "-q"]


def _floor_tool(instance: Instance, node: str) -> Argv:
    return ["crm_attribute", f"--promotion={instance.resource}", "-N", node, "-l", "forever"]


def _score_tool(instance: Instance) -> Argv:
    if instance.has_crm_master:
        return ["crm_master", "-r", instance.resource, "-N", instance.node, "-l", "reboot"]
    return ["crm_attribute", f"--promotion={instance.resource}", "-N", instance.node, "-l", "reboot"]


def parse_score(status: int, output: str) -> tuple[bool, int | None]:
    """None: there is no score."""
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


def get_attribute(instance: Instance, name: str) -> Argv:
    return ["crm_attribute", "-N", instance.node, "-n", name, "-l", "reboot", "-G", "-q"]


def parse_attribute(status: int, output: str) -> tuple[bool, str | None]:
    """None: there is no such attribute."""
    if status == EXIT_NO_SUCH:
        return True, None
    return (True, output.strip("\n")) if status == EXIT_OK else (False, None)


# Failures


def fail(instance: Instance) -> Argv:
    """Must run as root or hacluster. For any other user, crm_resource prints success and does nothing."""
    return ["crm_resource", "--fail", "--resource", instance.resource, "--node", instance.node]


def get_history(instance: Instance, since: int) -> Argv:
    """Finds the resource's actions on this node, if Pacemaker takes it for healthy by them. What it knew before the
    node joined is void. A failure counts from `since`, a time of day: an older one may be of an earlier start."""
    resource = instance.resource
    history = f"//node_state[@uname={xpath_literal(instance.node)}][@join='member']//lrm_resource[@id='{resource}']"
    # A probe that finds food running is listed as a failure, too.
    failed = f"*[@id='{resource}_last_failure_0'][@last-rc-change >= {since}][@rc-code != 0][@rc-code != 8]"
    stopped = f"*[@id='{resource}_last_0'][@operation='stop' or @rc-code = 7]"
    return ["cibadmin", "--query", "--xpath", f"{history}[not({failed})][not({stopped})]"]


def parse_history(status: int, output: str) -> tuple[bool, bool]:
    """True: a failure would be news."""
    return status in (EXIT_OK, EXIT_NO_SUCH), status == EXIT_OK


def xpath_literal(text: str) -> str:
    """XPath has no escapes: a text with both kinds of quotes has to be put together."""
    if "'" not in text:
        return f"'{text}'"
    parts = ', "\'", '.join(f"'{part}'" for part in text.split("'"))
    return f"concat({parts})"
