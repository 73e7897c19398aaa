"""The one list of what a node needs on its own machine, and a comparison of the nodes' inventories.

Invariant: if another node has something in this list that applies here, this node has it too, or the doctor says so.
Each guardian publishes its machine's inventory as a private node attribute, which causes no write to the CIB. The
handbook's list is generated from this one.

Stored format: the private node attribute `food-inventory`, and the operator's `food-does-without`.
"""

from __future__ import annotations

import glob
import grp
import json
import os
import pwd
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import NamedTuple

from food.pacemaker import cli
from food.pacemaker.checks.finding import WARNING, Finding
from food.pacemaker.cib import Cib
from food.pacemaker.facts import fence_devices
from food.pacemaker.facts.locations import may_run
from food.pacemaker.facts.model import Facts
from food.shared.errors import Unavailable
from food.shared.files.text_file import CONFIG_BYTES_MAX, UnreadableFile, read_text

INVENTORY = "food-inventory"  # words of the form KIND:NAME
EXEMPTIONS = "food-does-without"  # the operator's node attribute, with kinds
NAME = re.compile(r"[\w/][\w/@.-]*", re.ASCII)  # others are left out, so a name is safe in a shell command
NAMES_MAX = 50  # of one kind
ATTRD_TIMEOUT_S = 2.0

UNITS = ("corosync", "corosync-qdevice", "pacemaker", "pcsd", "sbd", "firewalld", "nftables", "food@*")
UNIT_DIRECTORY = "/etc/systemd/system"
FILES = ("/etc/food/fence-alert.conf", "/etc/default/food@*", f"{UNIT_DIRECTORY}/pacemaker.service.d/override.conf")
NFTABLES_CONF = "/etc/nftables.conf"
PCSD_TOKENS = "/var/lib/pcsd/pcs_users.conf"
DATA_ROOT = "/var/lib/food"
GROUP = "food"


class Comparison(NamedTuple):
    """How to compare one kind of thing between the nodes. The texts are templates for `name`, `node` and `peer`."""

    kind: str
    find: Callable[[Cib], Iterable[str]]  # returns the names of those that this machine has
    lack: str
    remedy: str
    command: str = ""
    applies: Callable[[Facts, str], bool] = lambda facts, name: True


class Need(NamedTuple):
    """Something that Pacemaker does not copy to a new machine."""

    what: str  # Markdown, with links relative to deploy/handbook/reference
    reported_as: str  # a finding's name or a condition's code; "" if food cannot check it
    comparison: Comparison | None = None


def _fence_agents(cib: Cib) -> Iterable[str]:
    return filter(cli.is_installed, {device.agent for device in fence_devices.devices(cib)})


def _uses_fence_agent(facts: Facts, agent: str) -> bool:
    return any(one.agent == agent and may_run(facts, one, facts.local) for one in fence_devices.devices(facts.cib))


def _mailers(cib: Cib) -> list[str]:
    has_recipient = cib.root.find("configuration/alerts/alert/recipient") is not None
    return ["mail"] if has_recipient and cli.is_installed("mail") else []


def _enabled_units(_: Cib) -> list[str]:
    links = (link for unit in UNITS for link in glob.glob(f"{UNIT_DIRECTORY}/*/{unit}.service"))
    return [os.path.basename(link) for link in links]


def _files(_: Cib) -> list[str]:
    return [path for pattern in FILES for path in glob.glob(pattern)]


def _firewall_files(_: Cib) -> list[str]:
    return [NFTABLES_CONF] if re.search(r"(?m)^[^#\n]*\bdport\b", _text_of(NFTABLES_CONF)) else []


def _mounts(_: Cib) -> list[str]:
    return [DATA_ROOT] if os.path.ismount(os.path.realpath(DATA_ROOT)) else []


def _pcs_logins(_: Cib) -> list[str]:
    with suppress(ValueError):
        if json.loads(_text_of(PCSD_TOKENS)):
            return ["pcsd"]
    return []


def _group_members(_: Cib) -> list[str]:
    with suppress(KeyError):
        return grp.getgrnam(GROUP).gr_mem
    return []


def _is_account_outside_group(_: Facts, user: str) -> bool:
    with suppress(KeyError):
        return grp.getgrnam(GROUP).gr_gid not in os.getgrouplist(user, pwd.getpwnam(user).pw_gid)
    return False


def _text_of(path: str) -> str:
    with suppress(UnreadableFile):
        return read_text(path, CONFIG_BYTES_MAX, strict=False)
    return ""


# fmt: off
NEEDS = (
    Need("[The cluster's secret](../guides/security.md#the-clusters-secret)", "keys-differ"),
    Need("[The witness file](../guides/members.md#add-a-witness)", "witness_differs"),
    Need("[The certificates of the etcd port](../guides/security.md#install-the-certificates)", "certificate"),
    Need("The agent and the network of a [virtual IP](../guides/configure.md#add-a-virtual-ip)", "follower-stranded"),
    Need("[Open ports in firewalld](../guides/install.md#open-the-ports-in-firewalld)", "firewall"),
    Need("The program of each alert", "no-alert-agent"),
    Need("[Its own schedule of backups](../guides/backup.md#schedule-backups), and their upload", "backups-ended"),
    Need("[A drill](../guides/monitoring.md#test-and-measure-the-fencing),"
         " if the cluster still counts that of the old machine", "drill-outdated"),
    Need("The fence devices' password scripts and identity files", "node-lacks"),
    Need("The fence agents", "node-lacks", Comparison("fence-agent", _fence_agents,
        "the fence agent {name}", "Install its package, or this node cannot fence", applies=_uses_fence_agent)),
    Need("The command `mail`, if an alert has a recipient", "node-lacks", Comparison("mail", _mailers,
        "the command {name}", "Install it, and check that it delivers the alerts")),
    Need("The login of pcs", "node-lacks", Comparison("pcs-login", _pcs_logins,
        "a login of pcs", "So that pcs can manage this node, run on {peer}", "pcs host auth {peer} {node}")),
    Need("The start at boot of the cluster's services and the firewall", "node-lacks", Comparison("unit",
        _enabled_units, "the start of {name} at boot", "Install and enable it", "systemctl enable {name}")),
    Need("[The rules for nftables](../guides/security.md#set-up-the-firewall)", "node-lacks", Comparison("nftables",
        _firewall_files, "rules for ports in {name}", "Copy that file from {peer}, and load it", "nft -f {name}")),
    Need(f"A file system of its own at {DATA_ROOT}", "node-lacks", Comparison("mount", _mounts,
        "a file system of its own at {name}", "Mount one while this node is in standby, and move the files there")),
    Need(f"The clients' accounts in the group `{GROUP}`", "node-lacks", Comparison("group", _group_members,
        f"the account {{name}} in the group {GROUP}", "Add it, and restart its programs",
        f"usermod -aG {GROUP} {{name}}", _is_account_outside_group)),
    Need(", ".join(f"`{path}`" for path in FILES), "node-lacks", Comparison("file", _files,
        "the file {name}", "Copy it from {peer}, with its owner and mode")),
    Need("The machine's entry in your monitoring, and its address in certificates and in other hosts' firewalls", ""),
)
# fmt: on
COMPARISONS = {need.comparison.kind: need.comparison for need in NEEDS if need.comparison}


def take_inventory(cib: Cib) -> list[str]:
    """Return what this machine has, as words of the form KIND:NAME."""
    words = []
    for kind, comparison in COMPARISONS.items():
        names = sorted({name for name in comparison.find(cib) if NAME.fullmatch(name)})
        words += [f"{kind}:{name}" for name in names[:NAMES_MAX]]
    return words


def publish_inventory(cib: Cib) -> None:
    """Tell the other nodes what this machine has. After a failure, the guardian's next check tries again."""
    with suppress(Unavailable):
        value = " ".join(take_inventory(cib)) or "none"
        cli.run("attrd_updater", "--private", "--name", INVENTORY, "--update", value, timeout_s=ATTRD_TIMEOUT_S)


def read_inventories() -> dict[str, list[str]]:
    """Return the published inventories by node."""
    try:
        output = cli.run("attrd_updater", "--query", "--all", "--name", INVENTORY, timeout_s=ATTRD_TIMEOUT_S)
    except Unavailable:  # also if no node has the attribute
        return {}
    return {node: value.split() for node, value in re.findall(r'host="([^"]*)" value="([^"]*)"', output)}


def examine(facts: Facts) -> Iterator[Finding]:
    """Yield a finding for each thing that another node has, and that this machine lacks."""
    peers = sorted(node for node in facts.inventories if node != facts.local and node in facts.nodes)
    if not peers:
        return
    exempt = facts.cib.attributes(facts.local).get(EXEMPTIONS, "").replace(",", " ").split()
    seen = {*take_inventory(facts.cib)}
    for peer in peers:
        for word in sorted({*facts.inventories[peer]} - seen):
            seen.add(word)
            kind, _, name = word.partition(":")
            comparison = COMPARISONS.get(kind)  # a later version may know more kinds
            if comparison and kind not in exempt and NAME.fullmatch(name) and comparison.applies(facts, name):
                values = {"name": name, "node": facts.local, "peer": peer}
                text = f"{facts.local} lacks {comparison.lack.format(**values)}, which {peer} has"
                remedy = comparison.remedy.format(**values)
                yield Finding(WARNING, "node-lacks", text, remedy, comparison.command.format(**values))
