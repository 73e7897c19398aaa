"""Whom foodctl asks: the nodes that the user names, else this machine's food, else, if that is down, the other nodes.

That last one works for root only, and without any setting: Corosync's configuration names the nodes. Pacemaker's, and
the file that the parameter `config` names, have the clone's port and key file. All are read from the disk, so neither
Corosync nor Pacemaker has to run.
"""

from __future__ import annotations

import os
import re
import socket
import xml.etree.ElementTree as ElementTree

from food.client.endpoints import default_endpoints, listens, split_endpoints
from food.client.errors import Unavailable
from food.client.key_file import client_file
from food.foodctl.messages import tell
from food.shared.addresses import is_numeric_address
from food.shared.curve import client_keys
from food.shared.ip_version import chosen
from food.shared.keys import INSECURE, KeyMissing, KeyUnusable, derive, read_secret

COROSYNC_CONF = "/etc/corosync/corosync.conf"
PACEMAKER_CIB = "/var/lib/pacemaker/cib/cib.xml"
PORT_DEFAULT = "9999"
YES = ("true", "yes", "on", "1")  # as for every parameter


def whom_to_ask(named: str | None, resource: str | None, key_file: str | None) -> tuple[list[str], str | None]:
    """The endpoints and the key file. Raises Unavailable, ValueError."""
    try:
        endpoints = split_endpoints(named) if named else default_endpoints(resource)
        if not endpoints:
            raise ValueError("no endpoint given: name at least one node, as host:port")
        if named or not endpoints[0].startswith("/") or listens(endpoints[0]):
            return endpoints, key_file
        down = Unavailable(f"food is down on this machine: nobody listens on {endpoints[0]}")
    except Unavailable as error:
        down = error
    endpoints, its_key_file = find(resource)
    if not endpoints:
        raise down
    tell("food is down on this machine; asking the other nodes")
    return endpoints, key_file or its_key_file


def find(resource: str | None) -> tuple[list[str], str | None]:
    """The clients' ports of all nodes, and a key file (None: plaintext). ([], None) if this user or machine lacks any.

    `resource` chooses one of several clones. Raises Unavailable if only the operator can know the port and the key.
    """
    try:
        clones = read_clones(PACEMAKER_CIB)
        name = resource or (next(iter(clones)) if len(clones) == 1 else "")
        if name not in clones:
            return [], None
        parameters = clones[name]
        if parameters.get("external", "").lower() in YES:
            raise Unavailable(
                "food is down on this machine, and with external=true its port and key are set where it is started. "
                f"Start it (systemctl start food@{name}), run foodctl on another node, or name one with "
                "--endpoints HOST:PORT, and with --key-file a file that `foodctl client-key` made there"
            )
        if parameters.get("config"):
            parameters = read_config(parameters["config"]) | parameters
        port = int(parameters.get("port") or PORT_DEFAULT) + 2
        addresses = read_addresses(COROSYNC_CONF)
        endpoints = [f"[{address}]:{port}" if ":" in address else f"{address}:{port}" for address in addresses]
        if parameters.get("plaintext") == INSECURE:
            return endpoints, None
        secret, source = read_secret(parameters.get("key_file"))
    except (OSError, ValueError, ElementTree.ParseError, KeyMissing, KeyUnusable):
        return [], None
    return endpoints, in_memory(client_file(client_keys(derive(secret, name, source)), "made by foodctl"))


def read_clones(path: str) -> dict[str, dict[str, str]]:
    """The parameters of each resource of food's, by its name. Those with an empty value count as unset."""
    found = ElementTree.parse(path).iterfind(".//primitive[@provider='food'][@type='food']")
    return {
        resource.get("id", ""): {
            pair.get("name", ""): pair.get("value", "")
            for pair in resource.iterfind("instance_attributes/nvpair")
            if pair.get("value")
        }
        for resource in found
    }


def read_config(path: str) -> dict[str, str]:
    """The parameters in a configuration file. Those of the resource override them."""
    import tomllib  # takes 10 ms, which most commands need not spend

    with open(path, "rb") as file:
        return {name: str(value) for name, value in tomllib.load(file).items() if value != ""}


def read_addresses(path: str) -> list[str]:
    """The address of each node's first link. The numbers of the links may begin above 0."""
    with open(path, encoding="utf-8") as file:
        text = file.read()
    found = re.findall(r"^\s*ring(\d)_addr:\s*(\S+)", text, re.M)
    only_ipv6 = bool(re.search(r"^\s*ip_version:\s*ipv6\s*$", text, re.M))
    first = min((link for link, _ in found), default="")
    return [for_clients(address, only_ipv6) for link, address in found if link == first]


def for_clients(host: str, only_ipv6: bool) -> str:
    """A client looks a host name up for IPv4 only. So a name at which food has no such address becomes a number."""
    try:
        answers = [] if is_numeric_address(host) else socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return host  # the client says so
    address = chosen((str(answer[4][0]) for answer in answers), "ipv6" if only_ipv6 else "ipv4-6")
    return address if ":" in address else host


def in_memory(text: str) -> str:
    """A file that only this process has, since a key does not belong on a disk. It is gone when the process ends."""
    descriptor = os.memfd_create("food-key")
    os.fchmod(descriptor, 0o600)
    os.write(descriptor, text.encode())
    return f"/proc/self/fd/{descriptor}"
