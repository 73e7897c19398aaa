"""Queries firewalld to find out whether it blocks a TCP port. Never changes the firewall.

Invariant: a port counts as closed only if no rule can admit the connection. A rule that this module cannot evaluate,
such as one with an ipset, is assumed to admit it.
"""

from __future__ import annotations

import ipaddress
import os
import re
import shlex
import subprocess
from collections.abc import Iterable
from typing import NamedTuple

RUN_DIRECTORY = "/run/firewalld"  # exists once firewalld has started, so other systems need not wait for firewall-cmd
QUERY_TIMEOUT_S = 60.0
TCP = ("tcp", "6")

Settings = dict[str, list[str]]  # of a zone, policy or service: the words of each field, and whole rich rules


class UnknownFirewall(Exception):
    """firewalld does not run, or its configuration cannot be read."""


class Source(NamedTuple):
    """Where a connection comes from."""

    address: str
    interface: str


def query(*options: str) -> str:
    """Return the output of firewall-cmd. Raises UnknownFirewall."""
    if not os.path.isdir(RUN_DIRECTORY):
        raise UnknownFirewall
    argv, env = ["firewall-cmd", *options], {**os.environ, "LC_ALL": "C"}
    try:
        done = subprocess.run(argv, capture_output=True, timeout=QUERY_TIMEOUT_S, env=env, check=True)
    except (OSError, subprocess.SubprocessError) as error:
        raise UnknownFirewall from error
    return done.stdout.decode(errors="replace")


def parse_listing(text: str) -> dict[str, Settings]:
    """Parse firewall-cmd's listing of zones, policies or a service. A heading's "(active)" goes into `flags`."""
    found: dict[str, Settings] = {}
    settings: Settings = {}
    for line in text.splitlines():
        if line[:1].strip():
            name, _, flags = line.partition(" ")
            settings = found[name] = {"flags": re.findall(r"\w+", flags)}
        elif line.strip().startswith("rule "):
            settings.setdefault("rules", []).append(line.strip())
        elif field := re.fullmatch(r"  ([\w-]+):(.*)", line):
            settings[field[1]] = field[2].split()
    return found


def command_to_open(zone: str, ports: Iterable[int]) -> str:
    """Return the shell command that opens the ports now and after a reboot.

    It avoids a reload, which would drop other programs' runtime rules.
    """
    numbers = sorted(set(ports))
    is_range = len(numbers) > 1 and numbers[-1] - numbers[0] == len(numbers) - 1
    ranges = [f"{numbers[0]}-{numbers[-1]}"] if is_range else map(str, numbers)
    options = shlex.join([f"--zone={zone}", *(f"--add-port={one}/tcp" for one in ranges)])
    return f"firewall-cmd {options} && firewall-cmd --permanent {options}"


class Firewall:
    """A read-only view of firewalld's configuration, which tells whether TCP ports are blocked.

    `Firewall()` reads the runtime configuration, and `Firewall(runtime)` the permanent one. All methods may raise
    UnknownFirewall.
    """

    def __init__(self, runtime: Firewall | None = None) -> None:
        self._scope = ("--permanent",) if runtime else ()
        self._zones = parse_listing(query(*self._scope, "--list-all-zones"))
        self._default: str = runtime._default if runtime else query("--get-default-zone").strip()
        # A network manager binds interfaces at runtime, so the permanent configuration may not list them.
        self._zone_of_interface: dict[str, str] = {
            interface: name for name, zone in self._zones.items() for interface in zone.get("interfaces", ())
        } | (runtime._zone_of_interface if runtime else {})
        self._replies: dict[str, str] = runtime._replies if runtime else {}
        if not self._zones.keys() >= {self._default, *self._zone_of_interface.values()}:
            raise UnknownFirewall

    def zones_for(self, source: Source | None) -> list[str]:
        """Return the zones that may handle a connection, the most likely first. None stands for any source."""
        bound = {name: zone["sources"] for name, zone in self._zones.items() if zone.get("sources")}
        if source is None:
            return [*dict.fromkeys([*self._zone_of_interface.values(), self._default, *bound])]
        matches = {name: {_contains(one, source.address) for one in networks} for name, networks in bound.items()}
        # A source binding takes precedence over an interface binding, unless ingress-priority says otherwise.
        certain = [name for name in bound if True in matches[name]]
        wildcards = (
            zone
            for pattern, zone in self._zone_of_interface.items()
            if pattern.endswith("+") and source.interface.startswith(pattern[:-1])
        )
        by_interface = self._zone_of_interface.get(source.interface) or next(wildcards, self._default)
        if not certain or self._priority(by_interface) < min(map(self._priority, certain)):
            certain = [by_interface]
        first = min(certain, key=self._priority)
        tied = (name for name in certain if self._priority(name) == self._priority(first))
        return [*dict.fromkeys([*tied, *(name for name in bound if None in matches[name])])]

    def closed(self, ports: Iterable[int], source: Source | None) -> list[int]:
        """Return those of the ports that `source` certainly cannot reach. None stands for any source."""
        zones = self.zones_for(source)
        closed = [port for port in ports if not any(self._admits(self._zones[zone], port, source) for zone in zones)]
        if not closed or "ACCEPT" in self._cached_query("--direct --get-all-rules"):
            return []
        policies = [
            policy
            for policy in parse_listing(self._cached_query("--list-all-policies")).values()
            if "active" in policy["flags"]
            and "HOST" in policy.get("egress-zones", ())
            and {"ANY", *zones} & {*policy.get("ingress-zones", ())}
        ]
        return [port for port in closed if not any(self._admits(policy, port, source) for policy in policies)]

    def _cached_query(self, options: str) -> str:
        if options not in self._replies:
            self._replies[options] = query(*options.split())
        return self._replies[options]

    def _priority(self, zone: str) -> int:
        return int(self._zones[zone].get("ingress-priority", ["0"])[0])

    def _admits(self, settings: Settings, port: int, source: Source | None, seen: tuple[str, ...] = ()) -> bool:
        """Return whether a firewalld zone, policy or service may accept a connection from `source` to `port`.

        `seen` lists the services that are already being examined, so that circular includes end.
        """
        services = [*settings.get("services", ()), *settings.get("includes", ())]
        return (
            settings.get("target") == ["ACCEPT"]
            or any(_covers(entry, port) for entry in settings.get("ports", ()))
            or any(protocol in TCP for protocol in settings.get("protocols", ()))
            or any(entry.endswith("/tcp") for entry in settings.get("source-ports", ()))
            or any(self._rule_admits(rule, port, source) for rule in settings.get("rules", ()))
            or any(self._service_admits(name, port, seen) for name in services if name not in seen)
        )

    def _service_admits(self, name: str, port: int, seen: tuple[str, ...] = ()) -> bool:
        service = parse_listing(self._cached_query(f"--info-service={name}")).get(name)
        return service is None or self._admits(service, port, None, (*seen, name))

    def _rule_admits(self, rule: str, port: int, source: Source | None) -> bool:
        if not re.search(r" accept\b", rule) or " icmp-type " in rule:
            return False
        network = re.search(r' source (NOT )?address="(.*?)"', rule)
        if network and source and _contains(network[2], source.address) is bool(network[1]):
            return False
        if found := re.search(r' port port="(.*?)" protocol="(.*?)"', rule):
            return _covers(f"{found[1]}/{found[2]}", port)
        if found := re.search(r' service name="(.*?)"', rule):
            return self._service_admits(found[1], port)
        found = re.search(r' protocol value="(.*?)"', rule)
        return not found or found[1] in TCP


def _contains(network: str, address: str) -> bool | None:
    """Return whether the network contains the address; None for an ipset or a MAC address."""
    try:
        return ipaddress.ip_address(address) in ipaddress.ip_network(network, strict=False)
    except ValueError:
        return None


def _covers(entry: str, port: int) -> bool:
    """Return whether a firewalld port entry such as 9999-10001/tcp may include the TCP port.

    An entry that gives a TCP port by name is assumed to include it.
    """
    numbers, _, protocol = entry.partition("/")
    if not re.fullmatch(r"\d+(-\d+)?", numbers):
        return protocol == "tcp"
    ends = [int(number) for number in numbers.split("-")]
    return protocol == "tcp" and min(ends) <= port <= max(ends)
