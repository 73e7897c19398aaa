"""Tests for the doctor's findings about the delays before a fencing."""

from __future__ import annotations

import dataclasses
from xml.etree import ElementTree

import pytest
from support.misconfigurations import facts_of, recorded

from food.pacemaker.checks import quorum
from food.pacemaker.checks.finding import DANGER, WARNING
from food.pacemaker.facts.model import Facts, Sbd

OLD, NEW = "3.20.1", "3.20.5"  # the feature sets of Pacemaker 3.0.1 and 3.0.2


def cluster(priority: str, nodes: str = "n1 n2", feature_set: str = OLD, **device: str) -> Facts:
    """Return a cluster with this priority-fencing-delay, and these parameters for its only fence device."""
    names, root = nodes.split(), recorded("only the priority's delay")
    root.set("crm_feature_set", feature_set)
    root.find(".//nvpair[@name='priority-fencing-delay']").set("value", priority)
    root.find(".//nvpair[@name='pcmk_host_list']").set("value", nodes)
    for name, value in device.items():
        ElementTree.SubElement(root.find(".//*[@id='fencing-attributes']"), "nvpair", id=name, name=name, value=value)
    facts = facts_of(root, len(names))
    keys = {f"nodelist.node.{place}.name": name for place, name in enumerate(names)}
    return dataclasses.replace(facts, corosync={**facts.corosync, **keys}, locations=None)


def commands(facts: Facts) -> dict[str, list[str]]:
    return {one.name: one.command.split(" && ") for one in quorum.examine(facts)}


def test_the_delays_that_crmsh_sets_are_shortened() -> None:
    assert commands(cluster("60", pcmk_delay_max="30")) == {
        "long-fencing-delay": [
            "pcs property set priority-fencing-delay=15s",
            "pcs stonith update fencing pcmk_delay_max= pcmk_delay_base=n1:1s",
        ]
    }
    assert commands(cluster("15s", pcmk_delay_base="n1:1s")) == {}


def test_no_command_shortens_the_delay_that_a_slow_device_needs() -> None:
    def with_sbd(facts: Facts) -> dict[str, list[str]]:
        return commands(dataclasses.replace(facts, sbd=Sbd({"fencing": 30.0})))

    assert commands(cluster("32s", pcmk_delay_base="n1:1s")) == {}
    assert with_sbd(cluster("32s", pcmk_delay_base="n1:1s")) == {}
    shorten, _ = with_sbd(cluster("60", pcmk_delay_max="30"))["long-fencing-delay"]
    assert shorten == "pcs property set priority-fencing-delay=32s"


def test_a_tie_needs_more_than_a_token_delay() -> None:
    def with_a_rival(facts: Facts) -> dict[str, list[str]]:
        next(one for one in facts.cib.resources if one.id == "fencing").meta["priority"] = ("1", "")
        return commands(facts)

    remedy = ["pcs property set priority-fencing-delay=8s", "pcs stonith update fencing pcmk_delay_base=n1:4s"]
    assert with_a_rival(cluster("5s", pcmk_delay_base="n1:1s")) == {"no-fencing-delay": remedy}
    assert with_a_rival(cluster("8s", pcmk_delay_base="n1:4s")) == {}


def test_delays_are_removed_if_quorum_decides() -> None:
    remove = "pcs stonith update fencing pcmk_delay_max="
    assert commands(cluster("60", "n1 n2 n3")) == {}
    assert commands(cluster("60", "n1 n2 n3", pcmk_delay_max="30")) == {"long-fencing-delay": [remove]}
    facts = cluster("60", pcmk_delay_max="30")
    corosync = {**facts.corosync, "quorum.two_node": "0", "quorum.device.model": "net"}
    facts = dataclasses.replace(facts, corosync=corosync, device_votes=True)
    assert commands(facts) == {"long-fencing-delay": ["pcs property set priority-fencing-delay=", remove]}


@pytest.mark.parametrize(
    ("device", "breaks_tie"),
    [
        ({"pcmk_delay_base": "db:1s"}, [NEW]),
        ({"pcmk_delay_base": "DB2:1s"}, [OLD, NEW]),
        ({"pcmk_delay_base": "db:1s;db2:0s"}, [NEW]),
        ({"pcmk_delay_base": "db2:0s db:1s"}, [OLD, NEW]),
        ({"pcmk_delay_base": "db2:0s;db2:1s"}, []),
        ({"pcmk_delay_base": "d:1s"}, []),
        ({"pcmk_delay_max": "1"}, [NEW]),
    ],
)
@pytest.mark.parametrize("nodes", ["db db2", "db2 db"])
def test_a_tie_is_broken_as_the_fencer_does_it(nodes: str, device: dict[str, str], breaks_tie: list[str]) -> None:
    for feature_set in (OLD, NEW):
        [finding] = quorum.examine(cluster("0", nodes, feature_set, **device))
        # A lead of 1 s is enough only for a very fast device.
        assert (finding.name, finding.level) == ("no-fencing-delay", WARNING if feature_set in breaks_tie else DANGER)
        assert finding.command.endswith(" pcmk_delay_base=db2:1s")
