"""Turn an extracted pcs command into one that can run, and say what it needs to run.

The sample names are those of the lab, and of the CIB that tests/cluster/test_pcs_commands.py prepares.
"""

from __future__ import annotations

import re
import shlex
from enum import Enum, auto
from typing import NamedTuple

from support.pcs_extraction import VARIABLE, Words

CIB_FILE, COROSYNC_FILE, SAVED_CIB_FILE = "/run/sample.xml", "/run/sample.conf", "/run/saved.xml"


class Needs(Enum):
    CIB = auto()  # runs on a file, with -f
    COROSYNC_CONF = auto()  # runs on a file, with --corosync_conf
    SBD = auto()  # the lab has no sbd, so pcs stops after it has validated the arguments
    PCSD = auto()  # the same without pcsd
    SYSTEMD = auto()  # the same without systemd
    CLUSTER = auto()  # changes nothing that a later command depends on
    SETTLED_CLUSTER = auto()  # the cluster has to be repaired afterwards
    LOST_PEER = auto()  # a node that has booted alone
    DISPOSABLE_NODE = auto()


class Subcommand(NamedTuple):
    needs: Needs
    # The positional arguments for a text that only names the subcommand, or has a variable at that position.
    sample: str = ""


def _all(needs: Needs, samples: dict[str, str]) -> dict[Words, Subcommand]:
    return {tuple(name.split()): Subcommand(needs, sample) for name, sample in samples.items()}


SUBCOMMANDS = {
    **_all(
        Needs.CIB,
        {
            "alert create": "path=/usr/local/bin/alert",
            "alert delete": "food-alert",
            "alert update": "food-alert",
            "cluster cib": "",
            "cluster cib-push": SAVED_CIB_FILE,
            "cluster cib-upgrade": "",
            "constraint": "",
            "constraint colocation add": "food-vip with food-clone",
            "constraint delete": "ban",
            "constraint location": "",
            "constraint order": "",
            "node attribute": "n2",
            "node unmaintenance": "n2",
            "node unstandby": "n2",
            "property set": "maintenance-mode=false",
            "resource ban": "food-clone n2",
            "resource clear": "food-clone",
            "resource config": "food",
            "resource create": "food ocf:food:food",
            "resource delete": "food",
            "resource disable": "food",
            "resource enable": "food",
            "resource meta": "food priority=1",
            "resource op add": "plain monitor",
            "resource op delete": "plain-start",
            "resource promotable": "plain",
            "resource update": "food log_level=debug",
            "stonith create": "power fence_lab",
            "stonith enable": "fencing",
            "stonith level add": "2 n2 ipmi",
            "stonith level delete": "1",
            "stonith update": "fencing pcmk_delay_max=",
        },
    ),
    **_all(
        Needs.COROSYNC_CONF,
        {
            "cluster config update": "totem token=3000",
            "cluster setup": "sample n1 addr=127.0.0.1 n2 addr=127.0.0.2 --overwrite",
            "quorum device add": "model net host=127.0.0.1 algorithm=ffsplit",
            "quorum update": "wait_for_all=",
        },
    ),
    **_all(
        Needs.PCSD,
        {
            "cluster disable": "n2",
            "cluster enable": "n2",
            "cluster node add": "n4",
            "cluster node remove": "n2",
            "cluster start": "n2",
            "cluster stop": "n2",
            "host auth": "n1 n2",
            "stonith sbd enable": "",
        },
    ),
    **_all(
        Needs.CLUSTER,
        {
            "quorum status": "",
            "resource describe": "ocf:food:food",
            "status": "",
            "stonith history": "",
            "stonith status": "",
        },
    ),
    **_all(
        Needs.SETTLED_CLUSTER,
        {
            "node standby": "n2",
            "resource cleanup": "food",
            "resource debug-stop": "food",
            "resource move": "food-clone --promoted",
            "resource restart": "food-clone n2",
            "stonith fence": "n2",
        },
    ),
    **_all(Needs.LOST_PEER, {"quorum expected-votes": "1", "quorum unblock": "", "stonith confirm": "n2"}),
    **_all(Needs.DISPOSABLE_NODE, {"cluster destroy": ""}),
}
# These have subcommands of their own, each of which needs its own entry.
WITHOUT_ARGUMENTS = {("constraint",), ("status",)}
PLACEHOLDERS = {
    "AGENT": "fence_lab",
    "DEVICE": "fencing",
    "FILE": SAVED_CIB_FILE,
    "HOST": "127.0.0.1",
    "NAME": "power",
    "NAME=VALUE": "log_level=debug",
    "NODE": "n2",
    "OPTIONS": "pcmk_host_check=static-list",
    "PEER": "n2",
    "RESOURCE": "plain",
    "debug-*": "debug-stop",
    "systemd:myapp": "ocf:pacemaker:Dummy",
}
# For a variable after `NAME=`.
VALUES = {"consensus": "600", "food_mailer": "text", "monitor_hook": "200", "node": "n2", "pcmk_delay_base": "n1"}


class Unclassified(Exception):
    """The tables of this module do not say how to run a command."""


class Sample(NamedTuple):
    needs: Needs
    words: Words

    def __str__(self) -> str:
        return shlex.join(["pcs", *self.words])


def to_sample(words: Words) -> Sample:
    """Classify a command and fill in its placeholders, or raise Unclassified."""
    if "-f" in words:  # the test supplies the file
        position = words.index("-f")
        words = words[:position] + words[position + 2 :]
    words = tuple(map(_replace_placeholders, words))
    name = max((name for name in SUBCOMMANDS if words[: len(name)] == name), key=len, default=())
    given = words[len(name) :]
    if not name or (name in WITHOUT_ARGUMENTS and given and not given[0].startswith("--")):
        raise Unclassified("add the subcommand to SUBCOMMANDS, or put the command in backticks if prose follows it")
    needs, sample = SUBCOMMANDS[name].needs, SUBCOMMANDS[name].sample.split()
    if not given and name in (("cluster", "start"), ("cluster", "stop")):
        return Sample(Needs.SYSTEMD, name)  # complete as it is: it acts on the local node, without pcsd
    arguments = [_replace_variable(word, sample[position : position + 1]) for position, word in enumerate(given)]
    if any(re.fullmatch(r"stonith-watchdog-timeout=[1-9].*", word) for word in arguments):
        needs = Needs.SBD
    if name == ("cluster", "setup") and arguments:
        arguments.append("--overwrite")  # the test's corosync.conf exists
    if needs not in (Needs.CIB, Needs.COROSYNC_CONF) and name != ("cluster", "node", "add"):
        # The lab has two nodes, and n1 runs the commands.
        arguments = [re.sub(r"\bn\d\b", "n2", word) for word in arguments]
    if name == ("host", "auth"):  # pcs refuses a name that is given twice
        arguments = list(dict.fromkeys(arguments))
    return Sample(needs, (*name, *(arguments or sample)))


def _replace_placeholders(word: str) -> str:
    if word in PLACEHOLDERS:
        return PLACEHOLDERS[word]
    return re.sub(r"\b[A-Z]{2,}\b", lambda match: PLACEHOLDERS.get(match[0], match[0]), word)


def _replace_variable(word: str, sample: list[str]) -> str:
    key, is_pair, _ = word.partition("=")
    if re.search(r"\b(?!INFINITY)[A-Z]{2,}\b", word):
        raise Unclassified(f"add {word} to PLACEHOLDERS")
    if VARIABLE not in word:
        return word
    if is_pair and key in VALUES:
        return word.replace(VARIABLE, VALUES[key])
    if (is_pair and key != VARIABLE) or not sample:
        raise Unclassified(f"add a sample for {word} to VALUES or SUBCOMMANDS")
    return sample[0] if is_pair else word.replace(VARIABLE, sample[0])


# What pcs 0.11.6 to 0.12.3 deprecate, for machines with an older pcs: a pattern, and the form to use instead.
DEPRECATED = {
    r"^(resource (?!move|restart)|stonith ).* --wait": "append `&& crm_resource --wait`",
    r"^constraint location \S+ rule ": "use cibadmin: pcs 0.11.5 needs a rule in several words, and 0.12 in one",
    r"^constraint (colocation|location) add .* [+-]?(\d+|INFINITY)( |$)": "write score=VALUE",
    r"^constraint (location (delete|remove)|rule) ": "use pcs constraint delete",
    r"^constraint order .* score=": "write kind=VALUE",
    r"^resource create .* (promotable|clone) (?!--)": "set the clone's options with pcs resource meta",
    r"^resource (promotable|clone) .*=": "set the clone's options with pcs resource meta",
    r"^resource create .* --(group|before|after)\b": "use pcs resource group add",
    r"^(cluster destroy|quorum unblock|stonith confirm|resource (delete|remove))\b.* --force": "leave out --force",
}


def deprecation_remedies(words: Words) -> list[str]:
    """Return the remedy for each deprecated form in a command."""
    return [remedy for pattern, remedy in DEPRECATED.items() if re.search(pattern, " ".join(words))]
