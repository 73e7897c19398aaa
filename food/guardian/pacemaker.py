"""The command lines of Pacemaker's tools, and what their answers mean. Nothing else in the guardian knows them.

Pure: builds lists of arguments and reads text; the tool runner runs them.
"""

Argv = list[str]

INFINITY = 1_000_000  # the greatest score
EXIT_OK = 0
EXIT_NO_SUCH = 105  # CRM_EX_NOSUCH: there is no such attribute, which is an answer and not a failure
EXIT_NOT_FOUND = 127  # the tool itself is missing
FENCING_ENABLED = "fencing-enabled", "stonith-enabled"  # a cluster option's names; the newer one counts if both are set
OCF_NOT_INSTALLED, OCF_NOT_RUNNING = "5", "7"  # an agent's exit status, as the CIB shows it


class Instance:
    """This node's instance of the resource, as Pacemaker's tools must be told. A name is empty while it is unknown."""

    __slots__ = ("has_crm_master", "node", "resource")

    def __init__(self, resource: str, node: str = "") -> None:
        self.resource = resource
        self.node = node
        self.has_crm_master = True  # deprecated, but still shipped; crm_attribute --promotion does the same


def read_change(status: int, output: str) -> tuple[bool, None]:
    """Like all functions named read_…: (whether the tool did its work, what it found out)."""
    return status == EXIT_OK, None


def read_deletion(status: int, output: str) -> tuple[bool, None]:
    return status in (EXIT_OK, EXIT_NO_SUCH), None


# The promotion score. Its lifetime is always `reboot`. crm_master's default is `forever`, and a score that outlives a
# reboot promotes a node that knows nothing.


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


def _score_tool(instance: Instance) -> Argv:
    if instance.has_crm_master:
        return ["crm_master", "-r", instance.resource, "-N", instance.node, "-l", "reboot"]
    return ["crm_attribute", f"--promotion={instance.resource}", "-N", instance.node, "-l", "reboot"]


def read_score(status: int, output: str) -> tuple[bool, int | None]:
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


def read_attribute(status: int, output: str) -> tuple[bool, str | None]:
    """None: there is no such attribute."""
    if status == EXIT_NO_SUCH:
        return True, None
    return (True, output.strip("\n")) if status == EXIT_OK else (False, None)


# Failures


def fail(instance: Instance) -> Argv:
    """Must run as root or hacluster. For any other user, crm_resource prints success and does nothing."""
    return ["crm_resource", "--fail", "--resource", instance.resource, "--node", instance.node]


def get_history(instance: Instance) -> Argv:
    """What Pacemaker remembers of the resource's actions on this node. What it knew before the node joined is void."""
    history = f"{_node_state(instance.node)}[@join='member']//lrm_resource[@id='{instance.resource}']"
    return ["cibadmin", "--query", "--xpath", history]


def read_history(status: int, output: str) -> tuple[bool, bool]:
    """True: it remembers some."""
    return status in (EXIT_OK, EXIT_NO_SUCH), status == EXIT_OK


# Another node: whether food has ended there.


class Fencing:
    """What is known of a node's fencing, from events (when, success)."""

    __slots__ = ("failed", "succeeded")

    def __init__(self, events: list[tuple[str, bool]]) -> None:
        # When fencing it last succeeded and last failed, in UTC and in a form that sorts by time. Empty for never.
        self.succeeded = max((time for time, success in events if success), default="")
        self.failed = max((time for time, success in events if not success), default="")


class NodeState:
    """What the CIB holds of a node."""

    __slots__ = ("_operations", "attributes", "fencing_disabled", "left", "off", "online")

    def __init__(self, elements: list[tuple[str, dict[str, str]]]) -> None:
        self.attributes: dict[str, str] = {}
        self._operations: dict[str, dict[str, str]] = {}
        state: dict[str, str] = {}
        has_history = False
        for tag, fields in elements:
            if tag == "node_state":
                state = fields
            elif tag == "nvpair":
                self.attributes[fields.get("name", "")] = fields.get("value", "")
            elif tag == "lrm":
                has_history = True
            elif tag == "lrm_rsc_op":
                self._operations[fields.get("id", "")] = fields
        # Since Pacemaker 2.1.7 `in_ccm` and `crmd` are times, and 0 while the node is away.
        away = state.get("in_ccm") in ("false", "0")
        # A Pacemaker that was stopped also leaves "down", while food may go on. But only fencing erases the history.
        self.off = away and state.get("expected") == "down" and not has_history
        # Stopped in order: what Pacemaker last knew of food there still holds.
        self.left = state.get("expected") == "down" and state.get("crmd") in ("offline", "0")
        self.online = not away and state.get("join") == "member" and state.get("crmd") not in ("offline", "0")
        enabled = next((self.attributes[name] for name in FENCING_ENABLED if name in self.attributes), "")
        self.fencing_disabled = enabled.lower() in ("false", "off", "no", "n", "0")

    def has_stopped(self, resource: str) -> bool:
        """Whether Pacemaker knows that what ran there has ended.

        The last thing that it did with the resource was to stop it; or to look for it after the node had returned, and
        to find none. In maintenance mode it neither fences a node nor starts anything there.
        """
        return self._last(resource) == ("stop", "0", "0") or self._probed(resource) == OCF_NOT_RUNNING

    def finds_none(self, resource: str) -> bool:
        """Whether Pacemaker has looked for the resource there and found none, or has no reason to look for it.

        A node that has just joined has no operations at all yet, whatever runs there.
        """
        if self._probed(resource) in (OCF_NOT_RUNNING, OCF_NOT_INSTALLED):
            return True
        return self.online and not self._last(resource)[0] and bool(self._operations)

    def _probed(self, resource: str) -> str:
        """What a probe found there: an agent's exit status; empty if something else came later, or the node is lost."""
        operation, code, _ = self._last(resource)
        return code if operation == "monitor" and (self.online or self.left) else ""

    def _last(self, resource: str) -> tuple[str, str, str]:
        """Operation, exit status of the agent, and whether the operation itself worked. Recurring monitors have other
        ids."""
        found = self._operations.get(f"{resource}_last_0", {})
        return found.get("operation", ""), found.get("rc-code", ""), found.get("op-status", "")


def get_fencing(instance: Instance, node: str) -> Argv:
    """`--verbose`, because without it Pacemaker 2.1.5 merges repeated events and shows the oldest time."""
    return ["stonith_admin", f"--history={node}", "--verbose", "--output-as=xml"]


def read_fencing(status: int, output: str) -> tuple[bool, dict[str, Fencing] | None]:
    """By node. Only `off` and `reboot` end what runs there."""
    # Not only for the first event: by then, an update of the distribution may have removed the module.
    from datetime import UTC, datetime

    def utc(text: str) -> str:
        """2026-12-17 10:52:33.674652 +01:00, or without a fraction. Local times jump with daylight saving time."""
        time = datetime.fromisoformat(text.replace(" +", "+").replace(" -", "-"))
        return time.astimezone(UTC).strftime("%Y-%m-%d %H:%M:%S.%f")

    if status != EXIT_OK:
        return False, None
    ended: dict[str, list[tuple[str, bool]]] = {}
    try:
        for tag, fields in _elements(output):
            if tag == "fence_event" and fields.get("action") in ("off", "reboot") and "completed" in fields:
                event = utc(fields["completed"]), fields.get("status") == "success"
                ended.setdefault(fields.get("target", ""), []).append(event)
    except ValueError:
        return False, None
    return True, {node: Fencing(events) for node, events in ended.items()}


def get_node_state(instance: Instance, node: str) -> Argv:
    """The node's attributes and operations, and whether fencing is enabled: both of the same moment."""
    names = " or ".join(f"@name='{name}'" for name in FENCING_ENABLED)
    fencing = f"//cluster_property_set/nvpair[{names}]"
    return ["cibadmin", "--query", "--xpath", f"{_node_state(node)} | {fencing}"]


def read_node_state(status: int, output: str) -> tuple[bool, NodeState | None]:
    if status == EXIT_NO_SUCH:
        return True, NodeState([])
    try:
        return (True, NodeState(_elements(output))) if status == EXIT_OK else (False, None)
    except ValueError:
        return False, None


def _node_state(node: str) -> str:
    """XPath has no escapes: a text with both kinds of quotes has to be put together."""
    if "'" not in node:
        return f"//node_state[@uname='{node}']"
    parts = ', "\'", '.join(f"'{part}'" for part in node.split("'"))
    return f"//node_state[@uname=concat({parts})]"


def _elements(text: str) -> list[tuple[str, dict[str, str]]]:
    """Every element's name and attributes, in order. Raises ValueError if the text is no XML, or was cut short."""
    from xml.parsers import expat  # only few clusters need it, and food should start quickly

    found: list[tuple[str, dict[str, str]]] = []
    parser = expat.ParserCreate()
    parser.StartElementHandler = lambda tag, fields: found.append((tag, fields))
    try:
        parser.Parse(text, True)
    except expat.ExpatError as error:
        raise ValueError(str(error)) from None
    return found
