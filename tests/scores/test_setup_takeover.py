"""The parameter takeover_ms and the fence gate on a CIB file: what `foodctl setup` does, and what the doctor finds."""

import dataclasses
import itertools
import random
import re
import shlex
from xml.etree import ElementTree
from xml.etree.ElementTree import SubElement

import pytest
from lab import initial_files, layout
from support.file_cluster import FileCluster
from support.long import SEED, size
from support.marks import only_long
from support.paths import ROOT

from food import __version__
from food.client.status import Status
from food.conditions.catalog import Code
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.doctor.checks.suggestions import suggestions
from food.foodctl.doctor.estimate.failover_time import MARGIN_S
from food.foodctl.doctor.estimate.pause import estimate_pause, longest_pause_s
from food.foodctl.facts import gather
from food.foodctl.interface import REFUSED, UNAVAILABLE
from food.foodctl.setup import takeover, witness
from food.pacemaker.checks import fencing_health
from food.pacemaker.checks.finding import DANGER, NOTE
from food.pacemaker.cib import seconds
from food.pacemaker.facts import drill_times, fence_delays, fence_gate, queries, sbd_config, scheduler
from food.pacemaker.facts.fence_times import POWER_OFF_S
from food.pacemaker.facts.model import FoodResource

DEVICE, GATE = initial_files.FENCE_DEVICE, "food-gate"
WITNESS, TAKEOVER = "witness=/etc/food/witness", "takeover_ms=1000"
DETECTION_S = 6  # the shortest with FileCluster's timeouts


def running(cluster, resource, **changes):
    food = FoodResource(resource, dict.fromkeys(cluster.nodes, __version__), cluster.nodes, primary="n1")
    return food._replace(witness="ab" * ("witness" in resource.parameters), **changes)


@pytest.fixture
def simulated(tmp_path, monkeypatch):
    cluster = FileCluster(tmp_path, monkeypatch)
    cluster.has_pcs = False  # it ignores CIB_file
    monkeypatch.setattr(witness, "check", lambda *_: "ab")
    monkeypatch.setattr(witness, "check_location", lambda *_: None)
    monkeypatch.setattr(gather, "ask_daemons", lambda resource, _: running(cluster, resource))
    return cluster


@pytest.fixture
def cluster(simulated):
    simulated.skip_simulations()
    return simulated


def new_cib(nodes=2, devices=None, levels=(), **properties):
    """Return the lab's CIB with more devices, given by ID, and with levels, given by their attributes."""
    root = ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", nodes, properties=properties)))
    for name, values in (devices or {}).items():
        device = SubElement(root.find(".//resources"), "primitive", {"class": "stonith"}, id=name, type="fence_lab")
        pairs = SubElement(device, "instance_attributes", id=f"{name}-set")
        for key, value in values.items():
            SubElement(pairs, "nvpair", id=f"{name}-{key}", name=key, value=value)
    if levels:
        topology = SubElement(root.find("configuration"), "fencing-topology")
        for number, level in enumerate(levels):
            SubElement(topology, "fencing-level", level, id=f"own{number}")
    return root


def levels_of(cluster, node):
    own = sorted((one for one in cluster.cib.levels if one.get("target") == node), key=lambda one: one.get("index"))
    return [one.get("devices") for one in own]


def facts_of(cluster):
    facts = dataclasses.replace(cluster.facts(), foods=[running(cluster, cluster.resource())])
    return scheduler.add_forecast(queries.add_votes(facts))


def doctor(cluster):
    return [one for one in run_checks(facts_of(cluster)) if one.level != NOTE and one.name != "no-forecast"]


def set_parameter(resource, name, value):
    change = f"--set-parameter {name} --parameter-value {value}" if value else f"--delete-parameter {name}"
    return f"crm_resource --resource {resource} {change}"


def assert_no_race_turns_both_off(cluster, fence_s, takeover_ms):
    """Let each node pass at the end of its window and after all its delays, against a peer that has no delay at all."""
    gate, priority_s = cluster.resource(GATE).parameters, fence_delays.priority_delay_s(cluster.cib)
    bound_s, window_s = int(gate["bound_s"]), int(gate["window_s"])
    assert DETECTION_S + window_s > 1.5 * takeover_ms / 1000, "the backup node could not claim in time"
    for target in cluster.nodes:
        first, *_ = levels_of(cluster, target)[1:]
        _, device_s = fence_delays.delay_range_s([*map(cluster.resource, first.split(","))], target)
        assert priority_s + window_s + device_s + fence_s < bound_s
    longest_s = int(gate["max_wait_s"])
    assert longest_s >= 2 * int(gate["long_wait_s"]) + bound_s, "a gate with late evidence would end before its peer's"
    assert all(seconds(gate[f"pcmk_{action}_timeout"]) > priority_s + longest_s for action in ("off", "reboot"))


@only_long
@pytest.mark.parametrize("seed", range(SEED, SEED + size(1, 25, 25)))
def test_the_gate_precedes_all_devices_outlasts_every_delay_and_leaves_no_trace(cluster, seed):
    rng = random.Random(seed)
    delays = {"pcmk_delay_base": ["1s", "n2:7s"], "pcmk_delay_max": ["15"], "delay": ["2"]}
    devices = {
        f"pdu{number}": {"pcmk_host_list": "n1 n2"}
        | {k: rng.choice(v) for k, v in delays.items() if rng.random() < 0.3}
        for number in range(rng.randrange(3))
    }
    names, own = [DEVICE, *devices], {}
    for node in ("n1", "n2"):
        if rng.random() < 0.5:
            first, *others = rng.sample(names, len(names))
            own[node] = [first, *others] if rng.random() < 0.5 else [",".join([first, *others])]
    start = rng.choice([1, 1, 3])
    levels = [
        {"target": node, "index": str(index), "devices": level}
        for node in own
        for index, level in enumerate(own[node], start)
    ]
    cluster.load(new_cib(2, devices, levels, **{fence_delays.PRIORITY_DELAY: rng.choice(["0", "5s", "1min"])}))
    fence_s, takeover_ms = rng.choice([3, 20]), rng.choice([500, 1000, 9000])
    words = ["--yes", f"--fence-s={fence_s}", *rng.choice([[], ["--shorten-delay"]])]
    cluster.setup(*words, WITNESS, f"takeover_ms={takeover_ms}")
    assert all(levels_of(cluster, node) == [GATE, *own.get(node, names)] for node in cluster.nodes)
    assert_no_race_turns_both_off(cluster, fence_s, takeover_ms)
    assert not [one for one in doctor(cluster) if one.name != "long-fencing-delay"]
    assert not cluster.setup(*words).json()["changed"]

    cluster.setup(*words, "takeover_ms=")
    assert all(levels_of(cluster, node) == own.get(node, []) for node in cluster.nodes)
    assert GATE not in cluster.path.read_text()


@pytest.mark.parametrize("nodes, name", [pytest.param(2, "no-witness", marks=only_long), (3, "no-takeover")])
def test_the_suggested_command_leads_to_the_takeover(cluster, nodes, name):
    cluster.load(new_cib(nodes))
    cluster.setup("--yes", "takeover_ms=")
    (suggestion,) = suggestions(facts_of(cluster))
    assert (suggestion.level, suggestion.name) == (NOTE, name)
    cluster.setup("--yes", *shlex.split(suggestion.command)[2:])
    assert fence_gate.takeover_ms(cluster.resource()) == 1000
    assert [*suggestions(facts_of(cluster)), *doctor(cluster)] == []


@pytest.fixture
def gated(cluster):
    cluster.load(new_cib())
    cluster.setup("--yes", WITNESS, TAKEOVER)
    return cluster


@only_long
def test_the_doctor_offers_the_gate_which_changes_neither_failover_s_nor_what_a_drill_has_shown(cluster):
    def times():
        facts = facts_of(cluster)
        by_node = (drill_times.config_digest, drill_times.shortest_delay_s, drill_times.longest_delay_s)
        results = [function(facts, node) for function, node in itertools.product(by_node, cluster.nodes)]
        return longest_pause_s(facts, facts.foods[0], 5), cluster.resource().parameters["failover_s"], results

    cluster.load(new_cib())
    cluster.setup("--yes", TAKEOVER, code=REFUSED)
    cluster.setup("--yes", WITNESS, "takeover_ms=")
    before, (finding,) = times(), doctor(cluster)
    assert finding.name == "no-fence-gate"
    cluster.setup("--yes", *shlex.split(finding.command)[2:])
    assert levels_of(cluster, "n1") == [GATE, DEVICE] and times() == before and not doctor(cluster)
    cluster.setup("--yes", "witness=", TAKEOVER, code=REFUSED)
    cluster.setup("--yes", "witness=")
    assert not fence_gate.takeover_ms(cluster.resource()) and GATE not in cluster.path.read_text()


@only_long
def test_failover_s_includes_the_wait_for_a_late_claim(gated):
    before = int(gated.resource().parameters["failover_s"])
    assert gated.setup("--yes", "takeover_ms=10000").json()["failover_s"] == before + 15 - DETECTION_S - 5


ATTRIBUTE_RULE = """cibadmin --create --scope constraints --xml-text '<rsc_location id="flagged" rsc="food-clone">
    <rule id="r" role="Promoted" score="-INFINITY"><expression id="e" attribute="flag" operation="ne" value="1"/></rule>
    </rsc_location>'"""
SET_FLAG_ON_N1 = """cibadmin --modify --scope status --xml-text '<status><node_state id="1">
    <transient_attributes id="1"><instance_attributes id="s1"><nvpair id="flag" name="flag" value="1"/>
    </instance_attributes></transient_attributes></node_state></status>'"""
PING = """cibadmin --create --scope resources --xml-text '<clone id="pings">
    <primitive id="ping" class="ocf" provider="pacemaker" type="ping"><instance_attributes id="ping-set">
    <nvpair id="ping-name" name="name" value="flag"/></instance_attributes></primitive></clone>'"""


@only_long
def test_failover_s_includes_the_gates_wait_if_the_promote_depends_on_an_attribute_that_moves(simulated):
    simulated.load(new_cib())
    before = simulated.setup("--yes", WITNESS, TAKEOVER).json()["failover_s"]
    simulated.sh(f"{SET_FLAG_ON_N1} && {ATTRIBUTE_RULE}")
    findings = {one.name: one for one in doctor(simulated)}
    assert "flag is not set on n2" in findings["ban"].remedy
    bound_s = int(simulated.resource(GATE).parameters["bound_s"])
    assert findings["short-failover-s"].command.endswith(f" {before + bound_s}")
    simulated.sh(PING)
    assert [one.name for one in doctor(simulated)] == ["ban"]


@only_long
def test_the_estimate_includes_the_gates_wait_while_no_backup_node_would_take_over(gated):
    facts = facts_of(gated)
    food = facts.foods[0]._replace(takeover_ms=1_000, takeover_blocker=Code.TAKEOVER_NO_CANDIDATE())
    primary, backup = estimate_pause(dataclasses.replace(facts, foods=[food])).estimates
    assert primary.terms["fence_gate"] == int(gated.resource(GATE).parameters["bound_s"])
    assert "fence_gate" not in backup.without_takeover.terms


NEW_DEVICE = """cibadmin --create --scope resources --xml-text '<primitive id="pdu" class="stonith" type="fence_lab">
    <instance_attributes id="s"><nvpair id="p" name="pcmk_host_list" value="n1"/></instance_attributes></primitive>'"""
DELETE_LEVEL = """cibadmin --delete --xml-text '<fencing-level id="food-gate-level-{}-1"/>'""".format
DELETE_GATE = f"""cibadmin --delete --xml-text '<primitive id="{GATE}"/>'"""
FAULTS = [
    ("short-fence-gate", "crm_attribute --name priority-fencing-delay --update 9s"),
    (
        "fence-gate-broken",
        f"crm_resource --resource {GATE} --meta --set-parameter target-role --parameter-value Stopped",
    ),
    ("fence-gate-broken", set_parameter(GATE, "pcmk_reboot_retries", "")),
    ("fence-gate-broken", set_parameter(GATE, "resource", "other")),
    ("fence-gate-broken", DELETE_LEVEL("n2")),
    ("short-fence-gate", set_parameter(GATE, "bound_s", 11)),
    ("short-fence-gate", set_parameter(GATE, "long_wait_s", 900)),
    ("short-fence-gate", set_parameter(GATE, "max_wait_s", 900)),
    ("short-fence-gate", set_parameter(GATE, "pcmk_reboot_timeout", 15)),
    ("short-fence-gate", set_parameter("food", "takeover_ms", 8000)),
    ("device-in-no-level", NEW_DEVICE),
    ("no-fence-gate", f"{DELETE_LEVEL('n1')}; {DELETE_LEVEL('n2')}; {DELETE_GATE}"),
    ("no-fence-gate", DELETE_GATE),
    ("fence-gate-leftover", set_parameter("food", "takeover_ms", "")),
    ("takeover-no-effect", set_parameter("food", "witness", "")),
    ("unsafe-takeover", set_parameter("food", "takeover_ms", 20_000)),
]


@pytest.mark.parametrize("name, fault", [FAULTS[0], *(pytest.param(*one, marks=only_long) for one in FAULTS[1:])])
def test_the_doctor_finds_each_fault_and_its_command_repairs_it(gated, name, fault):
    gated.sh(fault)
    (command,) = (one.command for one in doctor(gated) if one.name == name)
    if command.startswith("foodctl setup"):
        gated.setup("--yes", *shlex.split(command)[2:])
    else:
        gated.sh(command)
    left = {one.name for one in doctor(gated)}
    assert left == ({"no-fence-gate"} if name in ("fence-gate-leftover", "unsafe-takeover") else set())
    assert gated.resource(DEVICE).parameters["pcmk_delay_base"] == "n1:1s"


@only_long
@pytest.mark.parametrize(
    "change",
    [
        f"crm_resource --resource {DEVICE} --meta --set-parameter target-role --parameter-value Stopped",
        f"cibadmin --delete-all --force --xpath \"//fencing-level[@devices='{DEVICE}'] | //primitive[@id='{DEVICE}']\"",
    ],
    ids=["disabled", "deleted"],
)
def test_the_gate_alone_is_no_fencing_although_pcs_counts_it(gated, change):
    gated.sh(change)
    assert "no-fence-device" in [one.name for one in doctor(gated)]
    codes = {one.code for one in fencing_health.conditions(facts_of(gated))}
    assert codes & {Code.GATE_WITHOUT_DEVICE, Code.FENCING_WOULD_FAIL}


def add_unfencing_device(cluster, agent="fence_lab", provides="unfencing", hosts=""):
    xml = f'<primitive id="disk" class="stonith" type="{agent}"/>'
    cluster.sh(f"cibadmin --create --scope resources --xml-text '{xml}'")
    if provides:
        cluster.sh(f"{set_parameter('disk', 'provides', provides)} --meta")
    if hosts:
        cluster.sh(set_parameter("disk", "pcmk_host_list", hosts))


def nodes_whose_unfencing_can_hang(cluster):
    texts = [one.text for one in doctor(cluster) if one.name == "unfencing-in-no-level"]
    return [node for node in cluster.nodes if any(node in text for text in texts)]


@only_long
@pytest.mark.parametrize(
    "device",
    [{}, {"hosts": "n1,n2"}, {"agent": "fence_scsi", "provides": ""}],
    ids=["no host list", "host list", "fabric agent"],
)
@pytest.mark.parametrize("is_disabled", [False, True])
def test_the_levels_of_the_gate_include_an_unfencing_device(cluster, device, is_disabled):
    cluster.load(new_cib())
    add_unfencing_device(cluster, **device)
    if is_disabled:
        cluster.sh(f"{set_parameter('disk', 'target-role', 'Stopped')} --meta")
    cluster.setup("--yes", WITNESS, TAKEOVER)
    assert levels_of(cluster, "n1") == levels_of(cluster, "n2") == [GATE, DEVICE, "disk"]
    assert not nodes_whose_unfencing_can_hang(cluster)


@only_long
def test_an_unfencing_device_needs_a_level_of_each_node(gated):
    add_unfencing_device(gated)
    assert nodes_whose_unfencing_can_hang(gated) == ["n1", "n2"]
    level = '<fencing-level id="own" target="n1" index="3" devices="disk"/>'
    gated.sh(f"cibadmin --create --scope fencing-topology --xml-text '{level}'")
    assert nodes_whose_unfencing_can_hang(gated) == ["n2"]
    gated.setup("--yes")
    assert levels_of(gated, "n2") == [GATE, DEVICE, "disk"] and not doctor(gated)


@only_long
def test_no_gate_joins_levels_of_the_operator_that_lack_an_unfencing_device(cluster):
    cluster.load(new_cib(levels=[{"target": "n1", "index": "1", "devices": DEVICE}]))
    add_unfencing_device(cluster)
    findings = cluster.setup("--yes", WITNESS, TAKEOVER, code=REFUSED).json()["findings"]
    assert [one["name"] for one in findings] == ["device-in-no-level"]
    cluster.setup("--yes")
    assert nodes_whose_unfencing_can_hang(cluster) == ["n1"]
    fixed_pacemaker = facts_of(cluster)
    fixed_pacemaker.cib.options.feature_set = (3, 20, 1)
    assert "unfencing-in-no-level" not in [one.name for one in run_checks(fixed_pacemaker)]
    (finding,) = doctor(cluster)
    cluster.sh(finding.command)
    cluster.setup("--yes", WITNESS, TAKEOVER)
    assert levels_of(cluster, "n1") == [GATE, DEVICE, f"disk,{DEVICE}"] and not doctor(cluster)


@only_long
def test_a_gate_without_a_long_wait_is_only_a_note_and_setup_completes_it(gated):
    complete = gated.resource(GATE).parameters
    of_0_7_0 = {"long_wait_s": "", "max_wait_s": "", "pcmk_off_timeout": "31s", "pcmk_reboot_timeout": "31s"}
    for name, value in of_0_7_0.items():
        gated.sh(set_parameter(GATE, name, value))
    (note,) = (one for one in run_checks(facts_of(gated)) if one.name == "old-fence-gate")
    assert not doctor(gated)
    gated.setup("--yes", *shlex.split(note.command)[2:])
    assert gated.resource(GATE).parameters == complete


@only_long
def test_the_gate_of_0_9_0_is_only_a_note_and_setup_completes_it(gated):
    complete = gated.resource(GATE).parameters
    for name, value in {"max_wait_s": "", "pcmk_off_timeout": "316s", "pcmk_reboot_timeout": "316s"}.items():
        gated.sh(set_parameter(GATE, name, value))
    facts = facts_of(gated)
    (note,) = (one for one in run_checks(facts) if "gate" in one.name)
    assert (note.name, note.level) == ("old-fence-gate", NOTE) and not [*fencing_health.conditions(facts)]
    gated.setup("--yes", *shlex.split(note.command)[2:])
    assert gated.resource(GATE).parameters == complete


@only_long
def test_the_removal_of_a_started_gate_needs_no_consent_to_a_restart(simulated):
    simulated.skip_simulations(of_plans=False)
    simulated.load(new_cib())
    simulated.setup("--yes", WITNESS, TAKEOVER)
    simulated.sh("crm_simulate --xml-file $CIB_file --simulate --save-output $CIB_file")
    assert GATE not in simulated.setup("--dry-run", "takeover_ms=").json()["stops"]


@only_long
@pytest.mark.parametrize("is_opt_in", [False, True])
def test_pacemakers_scheduler_lets_the_gate_run_on_both_nodes(simulated, is_opt_in):
    simulated.load(new_cib())
    simulated.setup("--yes", WITNESS, "takeover_ms=")
    if is_opt_in:
        simulated.sh("crm_attribute --name symmetric-cluster --update false")
        for resource, node in itertools.product((DEVICE, "food-clone"), simulated.nodes):
            simulated.sh(simulated.facts().commands.allow(resource, node))
    assert simulated.setup("--yes", TAKEOVER).json()["stops"] == {} and not doctor(simulated)
    simulated.sh(f"crm_resource --resource {GATE} --ban --node n2")
    simulated.sh(next(one.command for one in doctor(simulated) if one.name == "fence-gate-broken"))
    assert not doctor(simulated)
    simulated.setup("--yes", "takeover_ms=")
    assert GATE not in simulated.path.read_text()


@pytest.mark.parametrize(
    "root, value",
    [
        (new_cib(**{"stonith-watchdog-timeout": "10s"}), 1000),
        pytest.param(
            new_cib(levels=[{"target-pattern": "n.", "index": "1", "devices": DEVICE}]), 1000, marks=only_long
        ),
        pytest.param(new_cib(devices={f"pdu{number}": {} for number in range(8)}), 1000, marks=only_long),
        pytest.param(new_cib(), 10_001, marks=only_long),
    ],
    ids=["watchdog", "pattern", "nine devices", "too long"],
)
def test_the_takeover_is_refused_where_the_gate_is_unsafe(cluster, root, value):
    cluster.load(root)
    result = cluster.setup("--yes", WITNESS, f"takeover_ms={value}", code=REFUSED).json()
    assert "takeover_ms is unsafe" in result["error"]


@only_long
def test_all_members_must_run(cluster, monkeypatch):
    cluster.load(new_cib(3))
    cluster.setup("--yes", "takeover_ms=")
    for changes, code in (({"versions": {}}, UNAVAILABLE), ({}, 0)):
        monkeypatch.setattr(gather, "ask_daemons", lambda one, _, changes=changes: running(cluster, one, **changes))
        cluster.setup("--yes", TAKEOVER, code=code)
    assert GATE not in cluster.path.read_text()
    monkeypatch.setattr(gather, "ask_daemons", lambda one, _: running(cluster, one, members=["n1", "n2"]))
    cluster.setup("--yes", TAKEOVER, WITNESS, code=REFUSED)  # a pair on three nodes


@only_long
def test_a_second_resource_keeps_the_gate_of_the_first_and_gets_none(gated):
    second = ("--yes", "--id=second", "port=10002", "witness=/etc/food/second")
    gated.setup(*second, TAKEOVER, code=REFUSED)
    gated.setup(*second)
    assert gated.resource(GATE).parameters["resource"] == "food"
    assert_no_race_turns_both_off(gated, POWER_OFF_S, 1000)


@only_long
def test_a_third_node_makes_the_gate_a_leftover(gated):
    gated.sh("""cibadmin --create --scope nodes --xml-text '<node id="3" uname="n3"/>'""")
    gated.sh(set_parameter(DEVICE, "pcmk_host_list", "n1,n2,n3"))
    gated.nodes.append("n3")
    assert [one.name for one in doctor(gated)] == ["fence-gate-leftover"]
    gated.sh("crm_attribute --name stonith-watchdog-timeout --update 10s")
    assert [one.level for one in doctor(gated)] == [DANGER]
    gated.setup("--yes")
    assert GATE not in gated.path.read_text()


@pytest.mark.parametrize(
    "settings",
    [
        {"heuristics.exec_ping": "/bin/true"},
        {"heuristics.sync_timeout": "2999"},
        {"heuristics.sync_timeout": "9999", "heuristics.exec_food": f"{fence_gate.PROGRAM} heuristic food 10"},
        {"sync_timeout": "5000"},
        {"heuristics.mode": "on", "heuristics.timeout": "1000"},
        {"heuristics.mode": "Yes", "heuristics.timeout": "1000"},
        {"heuristics.mode": "1", "heuristics.timeout": "1000"},
        {"heuristics.mode": "SYNC", "sync_timeout": "5000"},
    ],
)
def test_whatever_defeats_the_heuristic_is_reported_until_the_remedy_is_followed(cluster, settings):
    root = new_cib()
    food = SubElement(root.find(".//resources"), "primitive", id="food", provider="food", type="food")
    SubElement(SubElement(food, "instance_attributes"), "nvpair", name="args", value=f"--{WITNESS} --{TAKEOVER}")
    cluster.load(root)
    good = {"model": "net", "heuristics.mode": "sync", "heuristics.exec_food": f"{fence_gate.PROGRAM} heuristic food 3"}
    cluster.quorum = {f"device.{key}": value for key, value in (good | settings).items()}
    assert [one.code for one in fencing_health.conditions(facts_of(cluster))] == [Code.FENCE_RACE_UNSAFE]
    (remedy,) = (one.remedy for one in doctor(cluster) if one.name == "no-fence-gate")
    cluster.quorum |= {f"device.heuristics.{key}": value for key, value in re.findall(r"`(\w+): (\d+)`", remedy)}
    for key in re.findall(r"remove (\w+)", remedy):
        del cluster.quorum[f"device.heuristics.{key}"]
    assert not [*fencing_health.conditions(facts_of(cluster))]


def load_watchdog_pair(cluster):
    """Load two nodes without a fence device, with the settings of layouts.md."""
    root = new_cib(**{"have-watchdog": "true", "stonith-watchdog-timeout": "70s", "stonith-timeout": "84s"})
    root.find(".//resources").clear()
    cluster.load(root)
    heuristics = {"mode": "sync", "exec_food": f"{fence_gate.PROGRAM} heuristic food 10"}
    cluster.quorum = {"device.model": "net"} | {f"device.heuristics.{key}": value for key, value in heuristics.items()}


@only_long
def test_a_pair_with_only_watchdogs_is_led_to_a_quorum_device(cluster):
    load_watchdog_pair(cluster)
    with_device, cluster.quorum = cluster.quorum, {"two_node": "1"}
    error = cluster.setup("--yes", WITNESS, TAKEOVER, code=REFUSED).json()["error"]
    assert sbd_config.GUIDE in error and "stonith-watchdog-timeout" not in error
    cluster.quorum = with_device
    cluster.setup("--yes", WITNESS, TAKEOVER)
    assert GATE not in cluster.path.read_text() and not doctor(cluster)
    assert "one-processor" in [one.name for one in run_checks(dataclasses.replace(facts_of(cluster), processors=1))]
    assert cluster.cib.option("fence-reaction") == "panic"
    assert int(cluster.resource().parameters["failover_s"]) > DETECTION_S + 10 + 70 + MARGIN_S


@pytest.mark.parametrize(
    "quorum, votes, name, is_reported_here",
    [
        ({"two_node": "1"}, "0 1 Qdevice", "two-node-and-device", True),
        ({"device.timeout": "60000"}, "0 1 Qdevice", "short-sync-timeout", True),
        ({}, "1 1 A,NV,NMW n1 (local)\n2 1 A,V,NMW n2\n0 0 Qdevice (votes 1)", "quorum-device-silent", True),
        ({}, "1 1 A,V,NMW n1 (local)\n2 1 NR n2\n0 1 Qdevice", "quorum-device-silent", False),
        ({}, "1 1 A,V,NMW n1 (local)\n2 1 NA,NV,NMW n2\n0 1 Qdevice", "quorum-device-silent", False),
    ],
    ids=["two_node", "late vote", "no vote", "peer without the device", "peer without a vote"],
)
def test_setup_refuses_whatever_would_reset_the_surviving_node(cluster, quorum, votes, name, is_reported_here):
    load_watchdog_pair(cluster)
    cluster.quorum, cluster.votes = cluster.quorum | quorum, votes
    assert f"({name})" in cluster.setup("--yes", WITNESS, TAKEOVER, code=REFUSED).json()["error"]
    codes = [one.code for one in fencing_health.conditions(queries.add_votes(cluster.facts()))]
    assert codes == [Code.QUORUM_NEEDS_PEER] * is_reported_here


def test_only_a_peer_can_report_that_no_device_lists_a_node(cluster):
    root = new_cib()
    root.find(".//primitive/instance_attributes").clear()
    cluster.load(root)
    for listed, codes in (({DEVICE}, []), (set(), [Code.PEER_UNKNOWN_TO_DEVICES])):
        facts = dataclasses.replace(cluster.facts(), fencer={"n2": listed})
        assert [one.code for one in fencing_health.conditions(facts)] == codes


@only_long
def test_a_gate_without_the_long_wait_is_no_condition(gated):
    for name, value in (("long_wait_s", ""), ("pcmk_off_timeout", "31s"), ("pcmk_reboot_timeout", "31s")):
        gated.sh(set_parameter(GATE, name, value))
    assert not [*fencing_health.conditions(facts_of(gated))]


@only_long
@pytest.mark.parametrize("name, value", [("takeover_ms", "0"), ("takeover_ms", "off")])
def test_setup_keeps_the_gate_while_the_nodes_reject_a_value(gated, name, value):
    gated.sh(set_parameter("food", name, value))
    advice = re.search("`foodctl setup (.*)`", gated.setup("--yes", code=REFUSED).json()["error"])[1]
    assert GATE in gated.path.read_text()
    gated.setup("--yes", advice)
    assert GATE not in gated.path.read_text()


@only_long
def test_a_quorum_device_needs_the_heuristic_instead_of_the_gate(cluster):
    cluster.load(new_cib())
    cluster.quorum = {"device.model": "net"}
    command = f"{fence_gate.PROGRAM} heuristic food 10"
    assert command in (ROOT / "deploy/handbook/guides/layouts.md").read_text()
    assert command in cluster.setup("--yes", WITNESS, TAKEOVER, code=REFUSED).json()["error"]
    cluster.quorum |= {"device.heuristics.mode": "sync", "device.heuristics.exec_food": command}
    cluster.setup("--yes", WITNESS, TAKEOVER)
    assert GATE not in cluster.path.read_text()
    del cluster.quorum["device.heuristics.mode"]
    assert "no-fence-gate" in [one.name for one in doctor(cluster)]


@pytest.mark.parametrize(
    "backup, primary, wanted_ms, count",
    [(1000, {}, 1000, 0), (None, {}, 1000, 1), (1000, {"takeover_blocker": "why"}, 1000, 1), (None, {}, 0, 1)],
)
def test_setup_waits_until_every_node_has_the_value_and_nothing_blocks_a_takeover(backup, primary, wanted_ms, count):
    status = Status("a", {"a": {"takeover_ms": 1000, **primary}, "b": {"role": "backup", "takeover_ms": backup}})
    assert len([*takeover.faults(FoodResource(None, {}, ["n1", "n2"]), status, wanted_ms)]) == count
