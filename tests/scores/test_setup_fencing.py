"""The fencing settings that `foodctl setup` makes on a CIB file, judged by Pacemaker's scheduler and by the doctor."""

import dataclasses
import itertools
import math
import random
from xml.etree import ElementTree
from xml.etree.ElementTree import SubElement

import pytest
from lab import initial_files, layout
from support.file_cluster import FileCluster
from support.long import LONG, SEED, size
from support.marks import only_long

from food import __version__
from food.foodctl.doctor.checks.run import run_checks
from food.foodctl.interface import REFUSED
from food.pacemaker.checks.finding import DANGER, NOTE, WARNING
from food.pacemaker.cib import seconds
from food.pacemaker.facts import fence_delays, scheduler
from food.pacemaker.facts.model import FoodResource, Sbd

DEVICE = initial_files.FENCE_DEVICE
SIMULATE = "crm_simulate --xml-file $CIB_file --simulate --save-output $CIB_file"


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    return FileCluster(tmp_path, monkeypatch)


def add_pairs(parent, tag, values):
    name = f"{parent.get('id', parent.tag)}-{tag}-added"
    pairs = SubElement(parent, tag, id=name)
    for key, value in values.items():
        SubElement(pairs, "nvpair", id=f"{name}-{key}", name=key, value=value)


def new_cib(properties=None, device=None, defaults=None, others=()):
    """Return the lab's CIB for two nodes, with a Dummy resource for each of the priorities in `others`."""
    root = ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", 2, properties=properties or {})))
    for name, value in (device or {}).items():
        SubElement(root.find(".//primitive/instance_attributes"), "nvpair", id=name, name=name, value=value)
    if defaults:
        add_pairs(SubElement(root.find("configuration"), "rsc_defaults"), "meta_attributes", defaults)
    for number, priority in enumerate(others):
        kind = {"class": "ocf", "provider": "pacemaker", "type": "Dummy"}
        other = SubElement(root.find(".//resources"), "primitive", kind, id=f"other{number}")
        add_pairs(other, "meta_attributes", {"priority": str(priority)})
    return root


def doctor(cluster):
    """Return the doctor's findings, other than notes and the one that `skip_simulations` causes."""
    food = FoodResource(cluster.resource(), dict.fromkeys(cluster.nodes, __version__), cluster.nodes, primary="n1")
    facts = scheduler.add_forecast(dataclasses.replace(cluster.facts(), foods=[food], sbd=Sbd(cluster.msgwait_s)))
    return [one for one in run_checks(facts) if one.level != NOTE and one.name != "no-forecast"]


def delays(cluster):
    ranges = [fence_delays.delay_range_s([cluster.resource(DEVICE)], node) for node in cluster.nodes]
    return fence_delays.priority_delay_s(cluster.cib), ranges


def assert_every_race_is_decided(cluster, fence_s):
    """Check each primary, with each other resource on either node or stopped, by the rule of Pacemaker's scheduler."""
    priority_s, ranges = delays(cluster)
    weights = [int(one.option("priority") or 0) for one in cluster.cib.resources if one.id != "food"]
    primary_weight = 1 if cluster.resource().option("priority") else 0
    for primary, *sides in itertools.product((1, -1), *[(1, 0, -1)] * len(weights)):
        balance = primary * primary_weight + sum(side * weight for side, weight in zip(sides, weights, strict=True))
        n1, n2 = (
            [priority_s * (side * balance > 0) + s for s in one] for side, one in zip((1, -1), ranges, strict=True)
        )
        assert n1[0] > n2[1] + fence_s or n2[0] > n1[1] + fence_s, (primary, sides, n1, n2)


@pytest.mark.parametrize("seed", range(SEED, SEED + size(1, 40, 40)))
def test_the_settings_decide_every_race_in_time_and_the_doctor_accepts_them(cluster, seed):
    rng = random.Random(seed)
    choices = {
        "pcmk_delay_base": ["1s", "4", "n2:1s", "n1:0s;n2:12s"],
        "pcmk_delay_max": ["1", "15", "45"],
        "delay": ["2"],
        "pcmk_reboot_timeout": ["20", "120"],
    }
    device = {name: rng.choice(values) for name, values in choices.items() if rng.random() < 0.3}
    properties = {
        fence_delays.PRIORITY_DELAY: rng.choice(["0", "0", "1", "5s", "1min"]),
        "stonith-timeout": rng.choice(["10s", "60s"]),
    }
    defaults = rng.choice([{}, {}, {"priority": "1"}, {"priority": "10"}])
    root = new_cib(properties, device, defaults, rng.sample([1, 2, 10, 11], rng.choice([0, 0, 1, 2])))
    fence_s, shorten = rng.choice([None, None, 0.5, 4, 9.5, 40]), rng.random() < 0.3
    if is_sbd := fence_s is None and rng.random() < 0.5:
        root.find(".//primitive").set("type", "fence_sbd")
        cluster.msgwait_s[DEVICE] = rng.choice([10, 60])
    if rng.random() < 0.2:
        add_pairs(root.find(".//primitive"), "meta_attributes", {"provides": "unfencing"})
    cluster.load(root)
    cluster.skip_simulations()
    old_priority_s, old_ranges = delays(cluster)

    words = [*(["--fence-s", fence_s] if fence_s else []), *(["--shorten-delay"] if shorten else [])]
    result = cluster.setup("--yes", *words).json()

    priority_s, ranges = delays(cluster)
    off_s = cluster.msgwait_s[DEVICE] if is_sbd else fence_s or 3
    assert_every_race_is_decided(cluster, off_s)
    fencing_s = priority_s + max(most for _, most in ranges) + (off_s if is_sbd else off_s + 2)
    assert result["failover_s"] > 3 + 3.6 + fencing_s
    parameters = cluster.resource(DEVICE).parameters
    timeout_s = seconds(parameters.get("pcmk_reboot_timeout") or cluster.cib.option("stonith-timeout"))
    assert fencing_s < 1.2 * (timeout_s + seconds(parameters.get("pcmk_delay_max")))  # as in Pacemaker 2.1.5
    if shorten:
        assert priority_s <= max(5, 2 * math.ceil(off_s) + 2)
    else:
        assert priority_s >= old_priority_s
        assert max(priority_s, ranges[0][1], ranges[1][1]) >= fence_delays.greatest_lead_s(old_ranges)
    kept = {"long-fencing-delay"} if (priority_s, ranges) == (old_priority_s, old_ranges) else set()
    assert [one.line() for one in doctor(cluster) if one.name not in kept] == []
    assert cluster.setup("--yes", *words).json()["changes"] == []
    assert cluster.setup("--yes", *["--shorten-delay"] * shorten).json()["changes"] == []


@only_long
def test_fence_s_is_remembered_until_it_is_changed_or_forgotten(cluster):
    def shortened(*words):
        failover_s = cluster.setup("--yes", "--shorten-delay", *words).json()["failover_s"]
        return delays(cluster)[0], failover_s

    cluster.load(new_cib())
    cluster.skip_simulations()
    slow = shortened("--fence-s=19.5")
    assert_every_race_is_decided(cluster, 19.5)
    cluster.sh(f"crm_attribute --type nodes --node n1 --name {fence_delays.FENCE_S_ATTRIBUTE} --update nan")
    assert shortened() == slow and cluster.cib.permanent["n1"] == cluster.cib.permanent["n2"]
    cluster.sh("crm_resource --resource food --delete-parameter failover_s")
    assert [one.command.rpartition("=")[2] for one in doctor(cluster)] == [str(slow[1])]
    assert shortened("--fence-s=0")[0] == 5 and fence_delays.FENCE_S_ATTRIBUTE not in cluster.path.read_text()


SET_DEVICE = f"crm_resource --resource {DEVICE} --set-parameter"
SET_DELAY = f"crm_attribute --name {fence_delays.PRIORITY_DELAY} --update"


@only_long
@pytest.mark.parametrize(
    "finding, change",
    [
        ("short-fencing-delay", f"{SET_DELAY} 5s"),
        pytest.param("no-fencing-delay", f"{SET_DELAY} 0; {SET_DEVICE} pcmk_delay_base -v 0", marks=only_long),
        pytest.param("long-fencing-delay", f"{SET_DEVICE} pcmk_delay_max -v 10", marks=only_long),
        pytest.param("fencing-timeout", "crm_attribute --name stonith-timeout --update 20s", marks=only_long),
        pytest.param("short-failover-s", "crm_resource -r food --set-parameter failover_s -v 60", marks=only_long),
    ],
)
def test_the_doctor_and_its_commands_allow_for_a_remembered_fence_s(cluster, finding, change):
    cluster.load(new_cib())
    cluster.skip_simulations()
    cluster.has_pcs = False
    cluster.setup("--yes", "--fence-s=30")
    cluster.sh(change)
    command = {one.name: one.command for one in doctor(cluster)}[finding]
    if command == "foodctl setup":
        cluster.setup("--yes")
    else:
        cluster.sh(command)
    assert_every_race_is_decided(cluster, 30)
    assert doctor(cluster) == []


@only_long
@pytest.mark.parametrize("stored, given", [("30s", 30), ("601", 0)])
def test_an_unusable_fence_s_is_replaced_only_on_request(cluster, stored, given):
    cluster.load(new_cib())
    cluster.skip_simulations()
    cluster.sh(f"crm_attribute --type nodes --node n2 --name {fence_delays.FENCE_S_ATTRIBUTE} --update {stored}")
    cluster.setup("--yes", "--shorten-delay", code=REFUSED)
    cluster.setup("--yes", f"--fence-s={given}")
    assert fence_delays.remembered_power_off_s(cluster.facts()) == given
    assert not cluster.setup("--dry-run").json()["changes"]


@only_long
def test_a_remembered_fence_s_does_not_undercut_sbd(cluster):
    cluster.load(new_cib())
    cluster.skip_simulations()
    cluster.setup("--yes", "--fence-s=20")
    assert not cluster.setup("--dry-run").json()["changes"]
    cluster.setup("--yes", "--shorten-delay", "--fence-s=1")
    assert delays(cluster)[0] == 5
    cluster.sh(f"""cibadmin --modify --xml-text '<primitive id="{DEVICE}" type="fence_sbd"/>'""")
    cluster.msgwait_s[DEVICE] = 30
    cluster.setup("--yes")
    assert_every_race_is_decided(cluster, 30)


@only_long
def test_a_tie_that_the_scheduler_shows_is_decided_by_the_device(cluster):
    cluster.load(new_cib(defaults={"priority": "1"}))
    cluster.setup("--yes", "--fence-s=8")
    cluster.sh(f"crm_resource --resource {DEVICE} --move --node n2; crm_attribute -N n1 -n master-food -v 1000")
    facts = dataclasses.replace(cluster.facts(), foods=[FoodResource(cluster.resource(), {})])
    assert scheduler.add_forecast(facts).forecast.fencing_delays_s == {"n1": 0, "n2": 0}
    assert delays(cluster) == (18, [(9, 9), (0, 0)])


@only_long
def test_a_random_delay_gives_its_margin_to_the_primary(cluster):
    cluster.load(new_cib(device={"pcmk_delay_max": "45"}))
    cluster.setup("--yes")
    assert delays(cluster) == (44, [(1, 1), (0, 0)]) and doctor(cluster) == []


@only_long
def test_a_slower_device_never_gets_a_shorter_failover_s(cluster):
    cluster.load(new_cib())
    cluster.skip_simulations()
    default, *given = (
        cluster.setup("--dry-run", *words).json()["failover_s"] for words in ([], ["--fence-s=3"], ["--fence-s=4"])
    )
    assert default == given[0] < given[1]


@pytest.mark.parametrize("feature_set, times_out", [("3.16.1", True), ("3.17.4", False)], ids=["2.1.5", "2.1.6"])
def test_the_delay_counts_against_the_timeout_in_old_pacemakers(cluster, feature_set, times_out):
    root = new_cib({"stonith-timeout": "10s", fence_delays.PRIORITY_DELAY: "17s"}, others=[10])
    cluster.load(root)
    facts = cluster.facts()
    facts.cib.options.feature_set = tuple(map(int, feature_set.split(".")))
    found = [one for one in run_checks(facts) if one.name == "fencing-timeout"]
    assert [one.level for one in found] == ([DANGER] if times_out else [])
    if times_out:
        cluster.has_pcs = False
        cluster.sh(next(one.command for one in run_checks(cluster.facts()) if one.name == "fencing-timeout"))
        assert "fencing-timeout" not in [one.name for one in run_checks(cluster.facts())]


def load_with_unfencing(cluster, **settings):
    """Run the resource other0 with the levels `fencing` and `scsi,fencing`, on nodes that have been unfenced."""
    root = new_cib(others=[0], **settings)
    scsi = SubElement(root.find(".//resources"), "primitive", {"class": "stonith"}, id="scsi", type="fence_scsi")
    add_pairs(scsi, "instance_attributes", {"pcmk_host_list": "n1 n2"})
    add_pairs(scsi, "meta_attributes", {"provides": "unfencing"})
    topology = SubElement(root.find("configuration"), "fencing-topology")
    for node, (index, devices) in itertools.product(("n1", "n2"), (("1", DEVICE), ("2", f"scsi,{DEVICE}"))):
        SubElement(topology, "fencing-level", id=f"level-{node}-{index}", target=node, index=index, devices=devices)
    cluster.load(root)
    for state in root.iter("node_state"):
        attributes = SubElement(state, "transient_attributes", id=state.get("id"))
        pairs = SubElement(attributes, "instance_attributes", id=f"status-{state.get('id')}")
        SubElement(pairs, "nvpair", id=f"unfenced-{state.get('id')}", name="#node-unfenced", value="1")
    cluster.path.write_bytes(ElementTree.tostring(root))
    cluster.sh(f"export CIB_shadow_dir={cluster.path.parent}; {SIMULATE}")


def test_a_plan_that_restarts_another_resource_needs_permission(cluster):
    load_with_unfencing(cluster, defaults={"priority": "1"})
    cluster.skip_simulations(of_plans=False)
    assert "other0" in cluster.setup("--yes", code=REFUSED).json()["error"]
    if LONG:
        assert "other0" in cluster.setup("--yes", "--allow-restart").json()["stops"]


@only_long
@pytest.mark.parametrize("device", [{}, {"pcmk_delay_max": "45"}])
def test_unfencing_is_not_triggered_without_need(cluster, device):
    load_with_unfencing(cluster, device=device)
    before = cluster.resource(DEVICE).parameters
    assert cluster.setup("--yes").json()["stops"] == {}
    assert cluster.resource(DEVICE).parameters == before and doctor(cluster) == []


@only_long
def test_a_plan_that_cannot_be_simulated_needs_permission(cluster, monkeypatch):
    cluster.load(new_cib())
    cluster.skip_simulations()
    monkeypatch.setattr(scheduler, "stops_of_change", lambda before, after: None)
    cluster.setup("--yes", code=REFUSED)
    assert cluster.setup("--yes", "--allow-restart").json()["stops"] is None


@pytest.mark.parametrize(
    "spare, is_fatal",
    [(False, "true"), pytest.param(False, "false", marks=only_long), pytest.param(True, "true", marks=only_long)],
)
def test_a_device_that_cannot_start_is_reported(cluster, spare, is_fatal):
    root = new_cib({"start-failure-is-fatal": is_fatal})
    if spare:
        other = SubElement(root.find(".//resources"), "primitive", {"class": "stonith"}, id="spare", type="fence_lab")
        add_pairs(other, "instance_attributes", {"pcmk_host_list": "n1 n2"})
    cluster.load(root)
    cluster.skip_simulations()
    failures = " ".join(f"--op-inject {DEVICE}_start_0@{node}=1" for node in cluster.nodes)
    cluster.sh(f"crm_simulate --xml-file $CIB_file {failures} --save-input $CIB_file")
    if spare:
        cluster.setup("--yes")
        found = [one._asdict() for one in doctor(cluster)]
    else:
        found = cluster.setup("--yes", code=REFUSED).json()["findings"]
    assert [(one["level"], one["name"]) for one in found] == [(WARNING if spare else DANGER, "fence-device-failed")]
    assert "has failed on n1, n2" in found[0]["text"] and "n1 or n2" in found[0]["text"]


@only_long
def test_setup_decides_the_fence_race_in_a_cluster_with_unfencing(cluster):
    """The doctor recommends setup here. n2 has no first level, so only the device's delay can decide a race."""
    root = new_cib({fence_delays.PRIORITY_DELAY: "5s"}, {"pcmk_delay_base": "n1:1s"}, {"priority": "1"})
    add_pairs(root.find(".//primitive"), "meta_attributes", {"provides": "unfencing"})
    levels = SubElement(root.find("configuration"), "fencing-topology")
    SubElement(levels, "fencing-level", id="second", index="2", target="n2", devices=DEVICE)
    cluster.load(root)
    cluster.skip_simulations()
    cluster.setup("--yes", "--fence-s=3")
    assert delays(cluster) == (8, [(4, 4), (0, 0)]) and doctor(cluster) == []
    cluster.sh(f"crm_resource --resource {DEVICE} --set-parameter pcmk_delay_base --parameter-value n1:1s")
    commands = {one.name: one.command for one in doctor(cluster)}
    assert commands == {"no-fencing-delay": "", "short-fencing-delay": "foodctl setup"}
    cluster.setup("--yes", "--fence-s=3")
    assert doctor(cluster) == []
