"""Findings about what is installed on the nodes: versions, encryption keys and certificates."""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterator, Mapping

from food.foodctl.doctor.cib import Resource, is_true
from food.foodctl.doctor.facts import Certificates, Facts, Food
from food.foodctl.doctor.finding import DANGER, WARNING, Finding, in_turn, pcs
from food.shared import x509

PLAINTEXT = "PLAINTEXT"


def examine(facts: Facts, food: Food) -> Iterator[Finding]:
    yield from _versions(facts, food)
    yield from _keys(facts, food)
    if food.open_port:
        yield _open_port(food)
    for certificates in food.certificates:
        yield from _certificates(certificates, facts.now)


def _by_value(values: Mapping[str, str]) -> str:
    """n1, n3: 0.2.0; n2: 0.1.0"""
    nodes = {value: sorted(node for node in values if values[node] == value) for value in values.values()}
    return "; ".join(sorted(f"{', '.join(names)}: {value}" for value, names in nodes.items()))


def _restart(resource: Resource, node: str) -> str:
    if not is_true(resource.parameters.get("external")):
        return pcs("resource", "restart", resource.top, node)
    unit = shlex.join(["systemctl", "--host", node, "restart", f"food@{resource.id}"])
    return in_turn(pcs("node", "standby", node, "--wait"), unit, pcs("node", "unstandby", node))


def _versions(facts: Facts, food: Food) -> Iterator[Finding]:
    name = food.resource.id
    if not food.versions:
        text = f"no daemon of {name} answers, so versions and members were not checked"
        yield Finding(WARNING, "no-answer", text, "See why", "crm_mon -A1f")
    elif len({*food.versions.values()}) > 1:
        others = (node for node, version in food.versions.items() if version != facts.version)
        node = min(others, key=lambda node: (node == food.primary, node))
        yield Finding(
            WARNING,
            "versions-differ",
            f"the nodes run different versions of {name} ({_by_value(food.versions)})",
            f"Install the same one everywhere (this node has {facts.version}), and restart one node at a time, "
            "beginning with",
            _restart(food.resource, node),
        )


def _keys(facts: Facts, food: Food) -> Iterator[Finding]:
    """From the node attributes, because a daemon with other keys does not answer this node."""
    resource, names, files = food.resource, {}, {}
    for node in facts.nodes:
        text = facts.cib.transient.get(node, {}).get(f"{resource.id}-keys", "")
        if found := re.fullmatch(r"keys (\w+) from (.+)", text):
            names[node], files[node] = found[1], found[2]
        elif text.startswith(PLAINTEXT):
            names[node] = PLAINTEXT
    if PLAINTEXT in names.values():
        text = f"{resource.id} runs without encryption keys, so whoever reaches its ports can read and write everything"
        command = pcs("resource", "update", resource.id, "plaintext=no")
        yield Finding(
            WARNING, "plaintext", text, "Turn them on, and give clients on other machines a key file", command
        )
    counts = Counter(names.values())
    if len(counts) > 1:
        right = max(files, key=lambda node: (counts[names[node]], node == food.primary, node == facts.local))
        wrong = [node for node in names if names[node] != names[right]]
        copies = (shlex.join(["scp", "-p", files[right], f"{node}:{files.get(node, files[right])}"]) for node in wrong)
        yield Finding(
            DANGER,
            "keys-differ",
            f"the nodes have different keys for {resource.id} ({_by_value(names)}), so they cannot replicate",
            f"Run on {right}",
            in_turn(*copies, *(_restart(resource, node) for node in wrong)),
        )


def _open_port(food: Food) -> Finding:
    name = food.resource.id
    text = f"every local user of a node can read and write every key of {name}, at port {food.open_port}"
    remedy = "Add the users of its clients to the group food on every node. Then"
    if is_true(food.resource.parameters.get("external")):
        remedy += f" add --etcd-local group to the options of food@{name}.service, and restart one node at a time"
        return Finding(WARNING, "etcd-open", text, remedy)
    command = pcs("resource", "update", name, "etcd_local=group")
    return Finding(WARNING, "etcd-open", text, f"{remedy} close the port, which restarts food", command)


def _certificates(file: Certificates, now: float) -> Iterator[Finding]:
    what = f"{file.path} ({file.parameter})"
    remedy, command = "Replace it on every node; food needs no restart", shlex.join(["cp", "NEW_FILE", file.path])
    if not file.ends:
        yield Finding(WARNING, "certificate", f"no certificate can be read from {what}: {file.error}", remedy, command)
        return
    end = x509.end_of_file(file.parameter, file.ends, now)
    day = x509.day(end)
    if end <= now:
        text = f"a certificate in {what} expired on {day}, so clients of etcd on other machines are refused"
        yield Finding(DANGER, "certificate", text, remedy, command)
    elif end < now + x509.WARNING_S:
        yield Finding(WARNING, "certificate", f"a certificate in {what} expires on {day}", remedy, command)
