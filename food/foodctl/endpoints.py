"""Choose the nodes that foodctl contacts: those that were named, or else those of this node's cluster.

While the local daemon is down, foodctl asks the same clone on the other nodes. That needs root but no settings.
Corosync's configuration lists the nodes. The CIB, and the file that the `config` parameter names, give the clone's port
and key file. All are read from disk, so neither Corosync nor Pacemaker has to be running.
"""

from __future__ import annotations

import argparse
import glob
import os
import re
import socket
from collections.abc import Mapping, Sequence

from food.client.connection import PORT_HINT
from food.client.endpoints import PACEMAKER_CIB, STORE_LOCATION_FILE, is_listening, split_endpoints
from food.client.errors import Unavailable
from food.client.key_file import format_key_file
from food.client.target import NO_VARIABLES, Target, named_endpoints, named_key_file, resolve_target
from food.foodctl.messages import warn
from food.pacemaker.parameters import in_effect, is_external, read_clones
from food.shared.files.memory_file import open_memory_file
from food.shared.files.text_file import CONFIG_BYTES_MAX, UnreadableFile, read_text
from food.shared.net.addresses import is_numeric_address
from food.shared.net.ip_version import preferred_address
from food.shared.secret_in_use import read_secret_in_use
from food.shared.security.curve import client_keys
from food.shared.security.encryption_keys import INSECURE, derive

COROSYNC_CONF = "/etc/corosync/corosync.conf"
PORT_DEFAULT = "9999"
ETCD_PORT = 2379
PROBE_TIMEOUT_S = 1.0
ZEROMQ_FIRST_BYTE = b"\xff"  # of the greeting that a server sends unasked
NO_FALLBACK = "food is down on this machine, and the other nodes cannot be contacted"


def find_target(options: argparse.Namespace) -> Target:
    """Return the target of a command: the endpoints that were named, or else this node's cluster.

    Raise Unavailable if no node can be determined, and ValueError for an empty or invalid setting.
    """
    key_file = named_key_file(options.key_file, _variables(options))
    endpoints = endpoints_named_by(options)
    if endpoints is None:
        return node_target(options.id, key_file, quiet=False)
    if all(map(_is_etcd_port, endpoints)):  # a client would wait for its whole timeout
        raise Unavailable(
            f"{endpoints[0]} is a port for etcd's clients, such as etcdctl, and foodctl cannot use it. {PORT_HINT}."
            " On a node, or beside `food dev`, foodctl needs no endpoints"
        )
    return resolve_target(endpoints, options.id, key_file, NO_VARIABLES)


def has_named_endpoints(options: argparse.Namespace) -> bool:
    """Return whether an option or a variable names endpoints, which may belong to another cluster."""
    try:
        return endpoints_named_by(options) is not None
    except ValueError:  # `find_target` reports it
        return True


def endpoints_named_by(options: argparse.Namespace) -> Sequence[str] | None:
    """Return the endpoints that an option or a variable names, or None if the command means this machine."""
    endpoints = None if options.endpoints is None else split_endpoints(options.endpoints)
    return named_endpoints(endpoints, options.id, _variables(options))


def _variables(options: argparse.Namespace) -> Mapping[str, str]:
    """Return the variables that may complete the options. A command about this node's cluster obeys none."""
    return NO_VARIABLES if options.is_about_node and options.endpoints is None else os.environ


def node_target(resource: str | None, key_file: str | None = None, *, quiet: bool = True) -> Target:
    """Return the target for this node's cluster: the local daemon, or the other nodes while that is down.

    No environment variable changes it. Raise Unavailable if no node can be determined.
    """
    try:
        target = resolve_target(None, resource, key_file, NO_VARIABLES)
        if is_listening(target.endpoints[0]):
            return target
        down = Unavailable(f"food is down on this machine: nobody listens on {target.endpoints[0]}")
    except Unavailable as error:
        down = error
    endpoints, derived_key_file = find(resource)
    if not endpoints:
        raise down
    if not quiet:
        warn("food is down on this machine; asking the other nodes")
    return Target(endpoints, resource, key_file or derived_key_file)


def _is_etcd_port(endpoint: str) -> bool:
    """Return whether the endpoint has etcd's usual port, and a server there that does not speak ZeroMQ.

    Other ports are not probed, because that would delay every command.
    """
    host, _, port = endpoint.removeprefix("tcp://").rpartition(":")
    if port != str(ETCD_PORT):
        return False
    try:
        with socket.create_connection((host.strip("[]"), ETCD_PORT), PROBE_TIMEOUT_S) as connection:
            connection.sendall(b"GET /version HTTP/1.0\r\n\r\n")
            return connection.recv(1) != ZEROMQ_FIRST_BYTE  # a TLS server closes the connection, or sends an alert
    except OSError:
        return False


def is_deleted(resource: str | None) -> bool:
    """Return whether food has run on this node but its clone is no longer in the CIB. Without root, return False."""
    try:
        clones = read_clones(PACEMAKER_CIB)
    except UnreadableFile:
        return False
    has_run = glob.glob(STORE_LOCATION_FILE.format(glob.escape(resource) if resource else "*"))
    return bool(has_run) and (resource not in clones if resource else not clones)


def find(resource: str | None) -> tuple[list[str], str | None]:
    """Derive all nodes' client endpoints and a key file from the cluster's configuration files.

    `resource` selects one of several clones. The key file is INSECURE in plaintext mode. Returns ([], None) if the CIB
    is inaccessible, has no such clone, or has several while `resource` is None. Raises Unavailable if the port, nodes
    or key cannot be determined.
    """
    try:
        clones = read_clones(PACEMAKER_CIB)
    except UnreadableFile as error:
        if error.errno:  # not a cluster node, or not root
            return [], None
        raise Unavailable(f"{NO_FALLBACK}: {PACEMAKER_CIB} cannot be read: {error}") from None
    name = resource or (next(iter(clones)) if len(clones) == 1 else "")
    if name not in clones:
        return [], None
    if is_external(clones[name]):
        raise Unavailable(
            "food is down on this machine, and with external=true its port and key are not in the CIB, so the "
            "other nodes cannot be contacted. "
            f"Start it (systemctl start food@{name}), run foodctl on another node, or give another node's address with "
            "--endpoints HOST:PORT and its key with --key-file (run `foodctl client-key` there to create the file)"
        )
    try:
        parameters = in_effect(name, clones[name])
        port = int(parameters.get("port", PORT_DEFAULT)) + 2
        addresses = read_addresses(COROSYNC_CONF)
        endpoints = [f"[{address}]:{port}" if ":" in address else f"{address}:{port}" for address in addresses]
        # If both are set, food encrypts.
        if parameters.get("plaintext") == INSECURE and "key_file" not in parameters:
            return endpoints, INSECURE
        secret, source = read_secret_in_use({**parameters, "id": name})
    except ValueError as error:
        raise Unavailable(f"{NO_FALLBACK}: {error}") from None
    return endpoints, memory_file(format_key_file(client_keys(derive(secret, name, source)), "made by foodctl"))


def read_addresses(path: str) -> list[str]:
    """Return each node's address on the lowest-numbered link in corosync.conf, or raise UnreadableFile."""
    try:
        text = read_text(path, CONFIG_BYTES_MAX, strict=False)
    except UnreadableFile as error:
        raise UnreadableFile(f"{path} cannot be read: {error}") from None
    found = re.findall(r"^[ \t]*ring(\d)_addr[ \t]*:[ \t]*(\S+)", text, re.M)
    only_ipv6 = bool(re.search(r"^[ \t]*ip_version[ \t]*:[ \t]*ipv6[ \t]*$", text, re.M))
    first = min((link for link, _ in found), default="")
    return [for_clients(address, only_ipv6) for link, address in found if link == first]


def for_clients(host: str, only_ipv6: bool) -> str:
    """Return what a client must connect to for a Corosync node: its IPv6 address if food listens there, else `host`.

    Clients prefer a name's IPv4 address, so they could not reach an IPv6 listener by its name. `only_ipv6` means that
    corosync.conf sets `ip_version: ipv6`.
    """
    try:
        answers = [] if is_numeric_address(host) else socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    except OSError:
        return host  # the client reports the resolution failure
    address = preferred_address((str(answer[4][0]) for answer in answers), "ipv6" if only_ipv6 else "ipv4-6")
    return address if ":" in address else host


def memory_file(text: str) -> str:
    """Write text to an anonymous in-memory file, and return a path that is valid until this process exits.

    This keeps encryption keys off the disk.
    """
    with open_memory_file(text.encode()) as file:
        return f"/proc/self/fd/{os.dup(file.fileno())}"
