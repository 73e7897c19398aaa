"""Findings about ports that firewalld blocks on this node."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress

from food.client.errors import Unavailable
from food.foodctl.endpoints import PORT_DEFAULT
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.cli import run
from food.pacemaker.commands import join_commands
from food.pacemaker.facts.model import Facts, FoodResource
from food.shared.host.firewalld import Firewall, Source, UnknownFirewall, command_to_open
from food.shared.net.addresses import is_numeric_address
from food.shared.security.encryption_keys import INSECURE

Link = list[Source]  # a peer's addresses on one Corosync link: a host name can have several


def examine(facts: Facts, food: FoodResource, parameters: Mapping[str, str]) -> Iterator[Finding]:
    for finding in _blocked_ports(facts, food, parameters):
        if parameters.get("plaintext", "").strip().lower() == INSECURE:  # only the firewall protects the data
            remedy = f"{finding.remedy}, but only for trusted addresses, because food runs without encryption keys"
            finding = finding._replace(remedy=remedy, command="")
        yield finding


def _blocked_ports(facts: Facts, food: FoodResource, parameters: Mapping[str, str]) -> Iterator[Finding]:
    with suppress(UnknownFirewall):
        runtime = Firewall()
        permanent = Firewall(runtime)
        name, by_parameter = food.resource.id, _known_ports(facts, food, parameters)
        if first := by_parameter.pop("port", None):
            ports = range(first, first + 3)
            links = {peer: _links(facts, peer) for peer in food.members or facts.nodes if peer != facts.local}
            yield from _blocked_peers(facts, name, ports, links, runtime, permanent)
        for parameter, port in by_parameter.items():
            is_closed = runtime.closed([port], None)
            if is_closed or permanent.closed([port], None):
                when = "" if is_closed else " after its next reload or a reboot"
                yield Finding(
                    WARNING,
                    "firewall-clients",
                    f"firewalld on {facts.local} blocks TCP port {port} ({parameter} of {name}) in every zone{when}",
                    "If clients on other machines need it, open it in their zone",
                    command_to_open(runtime.zones_for(None)[0], [port]),
                )


def _known_ports(facts: Facts, food: FoodResource, parameters: Mapping[str, str]) -> dict[str, int]:
    """Return food's TCP ports that other machines connect to, by resource parameter, such as `metrics_port`.

    Ports that cannot be determined, for example because a CIB rule sets them, are omitted.
    """
    ruled = {
        pair.get("name")
        for primitive in facts.cib.root.iterfind("configuration/resources//primitive")
        if primitive.get("id") == food.resource.id
        for pair in primitive.iterfind("instance_attributes[rule]/nvpair")
    }
    values = {"metrics_port": parameters.get("metrics_port", "")}
    if "etcd_cert" in parameters:  # without it, the port serves only loopback
        values["etcd_port"] = parameters.get("etcd_port", "")
    if "address" not in {*ruled, *parameters}:  # with it, the peers do not connect from their Corosync addresses
        values["port"] = parameters.get("port", PORT_DEFAULT)
    return {name: int(value) for name, value in values.items() if name not in ruled and re.fullmatch(r"\d{1,5}", value)}


def _blocked_peers(
    facts: Facts, name: str, ports: range, links: Mapping[str, list[Link]], runtime: Firewall, permanent: Firewall
) -> Iterator[Finding]:
    for firewall in (runtime, permanent):
        closed_by_zone: dict[str, set[int]] = {}
        peers, is_cut_off = [], False
        for peer, its_links in links.items():
            closed_by_link = [_closed_on(firewall, ports, link) for link in its_links]
            for link, closed in zip(its_links, closed_by_link, strict=True):
                if closed:
                    closed_by_zone.setdefault(firewall.zones_for(link[0])[0], set()).update(closed)
            if any(closed_by_link):
                peers.append(peer)
                is_cut_off |= all(closed_by_link)
        if peers:
            numbers = ", ".join(map(str, sorted(set().union(*closed_by_zone.values()))))
            text = f"firewalld on {facts.local} blocks {name}'s TCP ports {numbers} for {', '.join(peers)}"
            text += f" in the zone {', '.join(closed_by_zone)}"
            if firewall is permanent:
                text += " after its next reload or a reboot"
            text += ", so replication and failover break" if is_cut_off else ", so not every link can be used"
            command = join_commands(*(command_to_open(zone, closed) for zone, closed in closed_by_zone.items()))
            yield Finding(
                DANGER if is_cut_off else WARNING, "firewall", text, "Open the blocked ports on every node", command
            )
            return


def _closed_on(firewall: Firewall, ports: range, link: Link) -> set[int]:
    """Return those of `ports` that the firewall blocks for all of a peer's addresses on one Corosync link.

    The set is empty if the addresses are unknown.
    """
    return set.intersection(*({*firewall.closed(ports, source)} for source in link)) if link else set()


def _links(facts: Facts, peer: str) -> list[Link]:
    if peer not in facts.nodes:
        return []
    pattern = rf"nodelist\.node\.{facts.node_positions[facts.nodes.index(peer)]}\.ring\d_addr"
    return [_sources(host) for key, host in facts.corosync.items() if re.fullmatch(pattern, key)]


def _sources(host: str) -> Link:
    """Return the host's addresses, each with the interface that leads to it. Empty if one cannot be determined."""
    try:
        lines = [host] if is_numeric_address(host) else run("getent", "ahosts", host).splitlines()
        addresses = dict.fromkeys(line.split()[0] for line in lines)
        routes = {address: re.search(r" dev (\S+)", run("ip", "route", "get", address)) for address in addresses}
    except Unavailable:
        return []
    return [Source(address, route[1]) for address, route in routes.items() if route]
