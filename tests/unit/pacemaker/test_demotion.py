"""The reasons for a demote or a stop that the CIB shows."""

from xml.etree import ElementTree

import pytest

from food.pacemaker.demotion import demotion_reasons

BEGAN_S = 1_000  # the pause
CIB = """<cib><configuration><crm_config/>
<nodes><node id="1" uname="N1"/><node id="2" uname="n2"/></nodes>
<resources>
  <clone id="food-clone"><primitive id="food" class="ocf" provider="food" type="food"/>
    <meta_attributes id="m"><nvpair id="m1" name="promotable" value="true"/>{meta}</meta_attributes></clone>
  <group id="apps"><primitive id="web" class="ocf" provider="heartbeat" type="Dummy"/></group>
  <primitive id="other" class="ocf" provider="heartbeat" type="Dummy"/>
</resources>
<constraints>
  <rsc_colocation id="c" rsc="apps" with-rsc="food-clone" with-rsc-role="Promoted" score="INFINITY"/>{constraint}
</constraints></configuration>
<status><node_state id="1" uname="N1"><transient_attributes id="1"><instance_attributes id="s">
  <nvpair id="s1" name="{name}" value="{value}"/>
  <nvpair id="s2" name="fail-count-web#start_0" value="{fail_count}"/>
</instance_attributes></transient_attributes></node_state></status></cib>"""
MOVE = '<rsc_location id="cli-prefer-{0}" rsc="{0}" node="{1}" score="INFINITY"/>'
BAN = '<rsc_location id="cli-ban-food-clone-on-N1" rsc="food-clone" node="N1" role="{}" score="-INFINITY"/>'


def cib(name="unused", value="", constraint="", meta="", fail_count="1"):
    return ElementTree.fromstring(
        CIB.format(name=name, value=value, constraint=constraint, meta=meta, fail_count=fail_count)
    )


@pytest.mark.parametrize(
    ("root", "expected"),
    [
        (cib(), None),
        (cib("standby", "on"), ("standby", "")),
        (cib("shutdown", "999"), ("standby", "")),
        (cib("shutdown", "0"), None),
        (cib(meta='<nvpair id="m2" name="target-role" value="Stopped"/>'), ("stopped", "")),
        (cib("last-failure-web#start_0", "995"), ("resource_failed", "web")),
        (cib("last-failure-food#monitor_10000", "995"), ("resource_failed", "food")),
        (cib("last-failure-web#start_0", "950"), None),
        (cib("last-failure-web#start_0", "1050"), None),
        (cib("last-failure-web#start_0", "950", fail_count="INFINITY"), ("resource_failed", "web")),
        (cib("last-failure-web#start_0", "100", fail_count="INFINITY"), None),
        (cib("last-failure-other#start_0", "995"), None),
        (cib("last-failure-web#start_0", "995", MOVE.format("food-clone", "n2")), ("requested", "")),
        (cib(constraint=MOVE.format("food-clone", "n2")), ("requested", "")),
        (cib(constraint=MOVE.format("food-clone", "N1")), None),
        (cib(constraint=MOVE.format("other", "n2")), None),
        (cib(constraint='<rsc_location id="cli-ban-apps-on-N1" rsc="apps" node="N1"/>'), ("requested", "")),
    ],
)
def test_the_reason_against_a_node(root, expected):
    reason = demotion_reasons(root, "food")["moved"].get("n1")
    assert (reason[:2] if reason and reason.from_s < BEGAN_S < reason.until_s else None) == expected


@pytest.mark.parametrize(
    ("constraint", "is_planned"),
    [
        ("", False),
        (MOVE.format("apps", "n2"), False),
        (BAN.format("Promoted"), False),
        (BAN.format("Started"), True),
    ],
)
def test_only_a_ban_from_running_outranks_a_failure_as_the_reason_for_a_stop(constraint, is_planned):
    stops = demotion_reasons(cib("last-failure-food#demote_0", "999", constraint), "food")["stopped"]
    assert stops["n1"][:2] == (("stopped", "") if is_planned else ("resource_failed", "food"))
