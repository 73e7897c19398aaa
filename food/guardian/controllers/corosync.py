"""Track Corosync's node list: the names of the cluster's nodes and their numeric addresses.

This module does no I/O; base.py explains how controllers are driven.
"""

from collections.abc import Iterator

from food.guardian.controllers.base import Backoff, Controller, Job, JobResult, Outbox
from food.guardian.controllers.quiet_period import QuietPeriod
from food.pacemaker.tools import EXIT_NO_SUCH, EXIT_OK, Argv, Instance, parse_xml_tree
from food.shared.cluster.cmap import parse_cmap
from food.shared.net.addresses import is_loopback, is_numeric_address
from food.shared.net.ip_version import FAMILIES, family_of, preferred_address

READ_AGAIN_S = 5.0
RESOLVE_INTERVAL_S = 60.0  # host names are resolved periodically, because their addresses may change
LINK_KEYS = [f"ring{link}_addr" for link in range(8)]  # as many as Corosync allows
NAMES_UNKNOWN = "Corosync's node list lacks names, and Pacemaker's cannot be read"


class Node:
    """A node in corosync.conf: its name in the cluster, and its address on each link, which may be a host name."""

    def __init__(self, entry: dict[str, str], hosts: list[str], local: bool, ip_version: str) -> None:
        self.id = entry.get("nodeid", "")
        # Empty if Pacemaker calls the node by its `uname -n`, which Corosync does not know.
        first_host = entry.get(LINK_KEYS[0], "")
        self.name = entry.get("name") or ("" if is_numeric_address(first_host) else first_host)
        self.hosts = hosts
        self.local = local
        self.ip_version = ip_version  # the cluster's setting, which selects among a host name's addresses


def list_nodes(instance: Instance) -> Argv:
    return ["corosync-cmapctl", "nodelist", "totem.ip_version", "totem.transport"]


def parse_nodes(status: int, output: str) -> tuple[bool, list[Node]]:
    """Parse corosync-cmapctl's output into (success, nodes).

    The relevant lines look like `nodelist.node.0.ring0_addr (str) = 10.0.0.1`.
    """
    cmap = parse_cmap(output)
    entries: dict[str, dict[str, str]] = {}  # each node's settings, by its position in the list
    for key, value in cmap.items():
        match key.split("."):
            case ["nodelist", "node", position, setting]:
                entries.setdefault(position, {})[setting] = value
    # Use the links that all nodes have. Link 0 may be missing: `pcs cluster link remove 0` leaves the others.
    links = [link for link in LINK_KEYS if all(entry.get(link) for entry in entries.values())] or LINK_KEYS[:1]
    ip_version = effective_ip_version(cmap.get("totem.ip_version", ""), cmap.get("totem.transport", ""))
    local_position = cmap.get("nodelist.local_node_pos")
    nodes = [
        Node(entry, hosts=[entry[link] for link in links], local=position == local_position, ip_version=ip_version)
        for position, entry in entries.items()
        if entry.get(links[0])
    ]
    return status == EXIT_OK, nodes


def get_node_names(instance: Instance) -> Argv:
    return ["cibadmin", "--query", "--no-children", "--xpath", "/cib/configuration/nodes/node[not(@type='remote')]"]


def parse_node_names(status: int, output: str) -> tuple[bool, dict[str, str] | None]:
    """Parse cibadmin's output into (success, the names by node ID). A node that has never joined is missing."""
    if status == EXIT_NO_SUCH:
        return True, {}
    _, root = parse_xml_tree(status, output)
    if root is None:
        return False, None
    return True, {node.get("id", ""): node.get("uname", "") for node in root.iter("node")}


def resolve(instance: Instance, host: str, database: str = "ahosts") -> Argv:
    """Return the getent command that resolves `host`. A subprocess keeps slow DNS from blocking the guardian."""
    return ["getent", database, host]


def parse_resolved(status: int, output: str) -> tuple[bool, str]:
    fields = output.split()
    return status == EXIT_OK and bool(fields), " ".join(fields)


def addresses_of(results: list[str], ip_version: str) -> list[str]:
    """Select from a host's resolved addresses the one that Corosync uses, plus at most one of the other IP family.

    The second address is an extra link that connects nodes which chose differently: a running instance keeps its
    address when the name gains one of a preferred family.
    """
    address = preferred_address(results, ip_version)
    if not address:
        return []
    candidates = results if len(FAMILIES[ip_version]) > 1 else results[:1]
    others = (other for other in candidates if family_of(other) not in (0, family_of(address)))
    # Skip loopback and link-local addresses, to which a node's own name often resolves: peers cannot reach them.
    reachable = [other for other in others if not is_loopback(other) and not other.startswith("fe80:")]
    return [address, *reachable[:1]]


class NodeListController(Controller):
    """Controller that reads Corosync's node list every few seconds and resolves its host names one at a time.

    It asks Pacemaker for the names that the list lacks, except with `external`, where food starts before Pacemaker.
    """

    def __init__(
        self, outbox: Outbox, instance: Instance, own_address: str, quiet: QuietPeriod, *, external: bool = False
    ) -> None:
        super().__init__(outbox)
        self._quiet = quiet
        self._instance = instance
        self._address_override = own_address  # the parameter `address`: replaces this node's Corosync address
        # Comma-separated addresses by node name. Empty until the list is fully resolved and valid.
        self.addresses: dict[str, str] = {}
        self.address_error = ""  # why this node could not start with the list as it is now
        self._resolve_again_at = 0.0  # when the resolved host names expire
        self.read_error = ""  # why the list could not be read
        self._listed_nodes: list[Node] = []
        self._ip_version = effective_ip_version("", "")
        self._resolved: dict[str, list[str]] = {}  # the chosen IP addresses by host name: see `addresses_of`
        self._resolved_before: dict[str, list[str]] = {}  # expired choices, preferred while they still resolve
        self._wrong_family: dict[str, list[str]] = {}  # by host name: results that had no address of an allowed family
        self._resolving = False  # whether to look up host names now
        self._external = external  # systemd started food, perhaps before Pacemaker, so Pacemaker is not asked
        # Node names by ID, for entries that have none in corosync.conf. None until Pacemaker has answered.
        self._pacemaker_names: dict[str, str] | None = {} if external else None
        self._names_query_due = False
        self._next_read_at = 0.0  # unless the cluster is quiet
        self._read_began_at = 0.0
        self._listed_at = 0.0  # when the reading of the present list began
        self._backoff = Backoff("reading Corosync's node list", outbox)

    # Jobs

    def lookup_jobs(self, now: float) -> Iterator[Job]:
        """Yield jobs for missing node names, and for the next unresolved host name.

        After a failed lookup, wait until the list is read again.
        """
        if self._names_query_due:
            yield Job("get_node_names")
        if self._resolving:
            for host in self._unresolved_hosts()[:1]:
                # /etc/hosts may have one family and DNS the other. Only a query for that family finds it then.
                database = f"ahostsv{FAMILIES[self._ip_version][0]}" if host in self._wrong_family else None
                yield Job("resolve", host, database)

    def jobs(self, now: float) -> Iterator[Job]:
        if now >= self._read_at():
            yield Job("list_nodes")

    def on_job_started(self, job: Job, now: float) -> None:
        if job.kind == "list_nodes":
            self._read_began_at = now

    def on_job_cancelled(self, job: Job) -> None:
        if job.kind == "list_nodes":
            self._read_began_at = 0.0

    def wake_times(self) -> Iterator[float]:
        yield self._read_at()

    def _read_at(self) -> float:
        due_at = max(self._next_read_at, self._backoff.retry_at)
        has_failed_lookup = not self._resolving or self._awaits_pacemaker_names()
        if self.read_error or has_failed_lookup:  # only the next reading repeats what has failed
            return due_at
        return self._quiet.postpone(due_at, self._read_began_at)

    # Job results

    def on_listed(self, job: Job, result: JobResult, now: float) -> None:
        """Handle corosync-cmapctl's node list: store it and schedule the next reading, or retry if it is unusable."""
        error = result.error
        if result.succeeded and isinstance(result.value, list):
            self._set_nodes_and_update_addresses(result.value, now)
            error = ""
            awaits_lookups = self._unresolved_hosts() or self._awaits_pacemaker_names()
            if not self.addresses and not awaits_lookups:
                node = self._instance.node or "unknown"
                error = f"no usable node list from Corosync for node {node}: check Corosync and its nodelist"
        self.read_error = error
        if error:
            self._backoff.on_failure(now, error)
            if not self.addresses and not self.address_error:
                self._outbox.startup_wait_reason = error
        else:
            self._next_read_at = now + READ_AGAIN_S
            self._backoff.on_success()

    def on_names_read(self, job: Job, result: JobResult, now: float) -> None:
        self._names_query_due = False
        if isinstance(result.value, dict):
            self._pacemaker_names = result.value
            self._update_addresses()
        elif self._pacemaker_names is None:
            self._outbox.log("warning", f"{NAMES_UNKNOWN}: {result.error}; trying again")
            self._outbox.startup_wait_reason = NAMES_UNKNOWN

    def on_resolved(self, job: Job, result: JobResult, now: float) -> None:
        """Handle getent's result for a host name: choose its addresses, or arrange another lookup."""
        host, asked_for_one_family = job.name, job.value is not None
        results = self._wrong_family.pop(host, []) + (str(result.value).split() if result.succeeded else [])
        # Keep the previous choice, because a name server may reorder the addresses or add some.
        addresses = self._resolved_before.get(host, [])
        if not addresses or addresses[0] not in results:
            addresses = addresses_of(results, self._ip_version)
        if addresses:
            self._resolved[host] = addresses
            self._update_addresses()
        elif results and not asked_for_one_family:
            self._wrong_family[host] = results  # `lookup_jobs` now asks for the family that Corosync needs
        else:
            self._resolving = False  # until the node list is read again
            self._outbox.log("debug" if self.addresses else "warning", f"{self._resolution_error(host)}; trying again")
            if not self.addresses:
                self._outbox.startup_wait_reason = self._resolution_error(host)

    # Node list

    def describe_startup_wait(self) -> str:
        """Return why Corosync's node list cannot be read or resolved yet, or "" if no cause is known."""
        if self.read_error or self.addresses:
            return self.read_error
        return next(
            map(self._resolution_error, self._unresolved_hosts()),
            NAMES_UNKNOWN if self._awaits_pacemaker_names() else "",
        )

    def peer_names(self) -> list[str]:
        return sorted(name for name in self.addresses if name != self._instance.node)

    def _set_nodes_and_update_addresses(self, nodes: list[Node], now: float) -> None:
        previous = [(node.name, node.hosts) for node in self._listed_nodes]
        changed = previous != [(node.name, node.hosts) for node in nodes]
        if changed:
            self._quiet.on_change_found(self._listed_at, now)
        self._listed_at = self._read_began_at
        if changed or now > self._resolve_again_at:
            self._resolved_before |= self._resolved
            self._resolved.clear()  # the previous addresses stay in use until all are resolved again
            self._resolve_again_at = now + RESOLVE_INTERVAL_S
        self._listed_nodes = nodes
        self._resolving = True
        self._names_query_due = not self._external and not all(node.name for node in nodes)
        for node in nodes:
            self._ip_version = node.ip_version
        self._update_addresses()

    def _awaits_pacemaker_names(self) -> bool:
        return self._pacemaker_names is None and not all(node.name for node in self._listed_nodes)

    def _nodes_by_name(self) -> dict[str, Node]:
        """Return all listed nodes by the names that Pacemaker uses.

        A node whose name is unknown goes by its address until it joins. It must not be left out, because the others
        would then bootstrap or lead without waiting for it. For that reason, no two nodes may share a name either.
        """
        nodes: dict[str, Node] = {}
        own_name = "" if self._external else self._instance.node
        # A name in the CIB may be left over from a former node, so the more reliable ones come first.
        for node in sorted(self._listed_nodes, key=lambda node: (not node.name, not node.local)):
            pacemaker_name = own_name if node.local and own_name else (self._pacemaker_names or {}).get(node.id, "")
            is_usable = pacemaker_name and pacemaker_name not in nodes
            nodes[node.name or (pacemaker_name if is_usable else node.hosts[0])] = node
        return dict(sorted(nodes.items(), key=lambda item: self._listed_nodes.index(item[1])))

    def _unresolved_hosts(self) -> list[str]:
        hosts = [host for node in self._listed_nodes for host in node.hosts]
        return [host for host in hosts if not is_numeric_address(host) and host not in self._resolved]

    def _resolution_error(self, host: str) -> str:
        first, *others = FAMILIES[self._ip_version]
        family = "" if others else f" to an IPv{first} address, which totem.ip_version requires"
        return (
            f"Corosync's node address {host!r} cannot be resolved{family}: add it to /etc/hosts, or use an IP address"
        )

    def _link_addresses(self, node: Node) -> str:
        """Return a node's IP addresses, separated by commas.

        The address that Corosync uses on each link comes first, because the first working address is used. Any
        addresses of the other IP family follow.
        """
        links = [self._resolved.get(host, [host]) for host in node.hosts]
        return ",".join(dict.fromkeys([*(link[0] for link in links), *(link[-1] for link in links)]))

    def _update_addresses(self) -> None:
        """Set `addresses` once all node names and hosts are known, or keep the old ones and set `address_error`."""
        if self._awaits_pacemaker_names():
            return
        nodes = self._nodes_by_name()
        if not self._instance.node:  # the parameter `node` is unset
            self._instance.node = next((name for name, node in nodes.items() if node.local), "")
        own_name = self._instance.node
        if not own_name or not nodes or self._unresolved_hosts():
            return
        addresses = {name: self._link_addresses(node) for name, node in nodes.items()}
        if self._address_override:
            addresses[own_name] = self._address_override
        previous_error = self.address_error
        self.address_error = check_addresses(own_name, addresses)
        if not self.address_error:
            self.addresses = addresses
        elif self.address_error != previous_error:
            self._outbox.log("error", self.address_error)


def check_addresses(own_name: str, addresses: dict[str, str]) -> str:
    """Return an error if this node is missing from Corosync's node list or wrongly has a loopback address, else "".

    A loopback address is wrong if some other node has none. Actual reachability is not tested.
    """
    if own_name not in addresses:
        text = f"this node, {own_name}, is not in Corosync's node list ({', '.join(addresses)})"
        if any(map(is_numeric_address, addresses)):  # nameless nodes, for which Pacemaker uses `uname -n`
            return f"{text}: add `name: {own_name}` to its entry in corosync.conf, on all nodes"
        return f"{text}: give it the same name in Pacemaker and Corosync"
    has_loopback = {node: any(map(is_loopback, links.split(","))) for node, links in addresses.items()}
    for node, address in addresses.items():
        if has_loopback[own_name] and not has_loopback[node]:
            return (
                f"address is {addresses[own_name]}, which {node} ({address}) cannot reach: use a non-loopback address,"
                " or unset it"
            )
    return ""


def effective_ip_version(ip_version: str, transport: str) -> str:
    """Return the `ip_version` that Corosync uses. The arguments are empty if corosync.conf does not set them."""
    if ip_version in FAMILIES:
        return ip_version
    return "ipv4" if transport == "udp" else "ipv6-4"
