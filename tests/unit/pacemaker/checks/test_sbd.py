"""The doctor judges sbd's timeouts as sbd, Pacemaker and systemd do, and its remedies pass through no harmful state."""

from __future__ import annotations

import dataclasses
import itertools
import re
from xml.etree import ElementTree

import pytest

from food.client.errors import Unavailable
from food.foodctl.doctor.checks.host import sbd
from food.foodctl.facts import gather
from food.pacemaker.checks import quorum
from food.pacemaker.checks.finding import DANGER, WARNING, Finding
from food.pacemaker.cib import Cib
from food.pacemaker.facts import fence_gate, queries, sbd_config
from food.pacemaker.facts.model import WAIT_FOR_ALL_STATUS, Facts, FoodResource, food_resources

CIB = """<cib><configuration><crm_config><cluster_property_set id="cib-bootstrap-options">
<nvpair name="have-watchdog" value="true"/><nvpair name="stonith-watchdog-timeout" value="{fenced_after_s}"/>
</cluster_property_set></crm_config><resources>{device}
<clone id="food-clone"><primitive id="food" class="ocf" provider="food" type="food"/></clone>
</resources></configuration></cib>"""
DISK = '<primitive id="disk" class="stonith" type="fence_sbd"/>'


@dataclasses.dataclass
class Node:
    """The settings of one node of two."""

    watchdog_s: int = 5
    fenced_after_s: int = 10  # stonith-watchdog-timeout
    sync_ms: int | None = None  # None without a quorum device, 0 for the default
    device_timeout_ms: int = 0  # 0 for the default
    heuristic_s: int = 0  # 0 without one
    two_node: bool = False  # as sbd sees it
    reloaded: dict[str, str] | None = None  # the keys with which a reload has replaced two_node
    disk_watchdog_s: int = 0  # 0 without a disk
    start_delay: str = "yes"
    start_timeout: str = "1min 30s"
    options: str = ""
    unit_state: str = "enabled"

    @property
    def sync_s(self) -> int:
        return 0 if self.sync_ms is None else (self.sync_ms or 30_000) // 1000

    @property
    def corosync(self) -> dict[str, str]:
        keys = {"nodelist.local_node_pos": "0", "nodelist.node.0.name": "n1", "nodelist.node.1.name": "n2"}
        if self.two_node:
            keys[WAIT_FOR_ALL_STATUS] = "0"
            keys |= {"quorum.two_node": "1"} if self.reloaded is None else self.reloaded
        keys |= {"quorum.device.model": "net"} if self.sync_ms is not None else {}
        keys |= {"runtime.config.totem.token": "3000", "runtime.config.totem.consensus": "3600"}
        keys |= {"quorum.device.timeout": str(self.device_timeout_ms)} if self.device_timeout_ms else {}
        if self.heuristic_s:
            keys[f"{fence_gate.HEURISTICS}.exec_food"] = f"{fence_gate.PROGRAM} heuristic food {self.heuristic_s}"
        return keys | ({"quorum.device.sync_timeout": str(self.sync_ms)} if self.sync_ms else {})

    def run(self, tool: str, *_: str, **__: object) -> str:
        if tool == "sbd":
            return f"Timeout (watchdog) : {self.disk_watchdog_s}\nTimeout (msgwait)  : {2 * self.disk_watchdog_s}\n"
        if tool == "corosync-cmapctl":
            return "".join(f"{key} (str) = {value}\n" for key, value in self.corosync.items())
        if tool != "systemctl":
            raise Unavailable(f"{tool}: not connected")
        settings = f"SBD_WATCHDOG_TIMEOUT={self.watchdog_s} SBD_DELAY_START={self.start_delay}"
        settings += f' "SBD_OPTS={self.options}"' + " SBD_DEVICE=/dev/a" * bool(self.disk_watchdog_s)
        return (
            f"Environment={settings}\nEnvironmentFiles=/nonexistent/sbd (ignore_errors=yes)\n"
            f"TimeoutStartUSec={self.start_timeout}\nUnitFileState={self.unit_state}\n"
        )

    def finding(self, name: str) -> Finding | None:
        text = CIB.format(fenced_after_s=self.fenced_after_s, device=DISK * bool(self.disk_watchdog_s))
        cib = Cib(ElementTree.fromstring(text))
        foods = [FoodResource(food_resources(cib)[0], {}, ["n1", "n2"])]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(sbd_config, "run", self.run)
            patch.setattr(sbd_config, "USUAL_FILES", ())
            facts = Facts(cib, self.corosync, foods, 0, "", device_votes=True, sbd=sbd_config.read_sbd(cib))
            return next((one for one in (*quorum.examine(facts), *sbd.examine(facts)) if one.name == name), None)

    def follow(self, finding: Finding) -> None:
        """Apply a remedy for sbd without a disk, and assert that no step resets a node or stops Pacemaker."""
        is_running = True
        for step in re.split(r"\(\d+\) ", finding.remedy)[1:] or [finding.command]:
            if found := re.search(r"-watchdog-timeout(?:=| --update )(\d+)", step):
                assert int(found[1]) > self.fenced_after_s > 0
                self.fenced_after_s = int(found[1])
            elif found := re.search(r"SBD_WATCHDOG_TIMEOUT=(\d+)", step):
                self.watchdog_s = max(self.watchdog_s, int(found[1]))
            elif "quorum.two_node u8 0" in step:
                self.two_node = False
            elif "systemctl stop corosync" in step:
                assert not self.two_node
                is_running = False
            elif "corosync.conf" in step:
                assert not is_running
                self.sync_ms = self.device_timeout_ms = 0
            assert not 0 < self.fenced_after_s < self.watchdog_s

    @property
    def is_sound(self) -> bool:
        return self.sync_s <= self.watchdog_s and not 0 < self.fenced_after_s < self.sync_s + self.watchdog_s


def diskless_nodes(**settings: object) -> list[Node]:
    timeouts = itertools.product((5, 15, 29, 30, 35), (-1, 0, 10, 40, 59, 60, 70, 200))
    return [Node(watchdog, after, **settings) for watchdog, after in timeouts if not 0 < after < watchdog]


def test_deleting_two_node_at_run_time_is_not_enough_for_sbd_without_a_disk():
    def finding(**settings):
        return Node(35, 70, 0, **settings).finding("two-node-and-device")

    assert finding(two_node=True).level == finding(two_node=True, reloaded={}).level == DANGER
    key, value = re.search(r"`(\w+): (\d)`", finding(two_node=True).remedy).groups()
    assert not finding(two_node=True, reloaded={f"quorum.{key}": value})
    assert not finding() and not finding(two_node=True, reloaded={}, disk_watchdog_s=35)


@pytest.mark.parametrize("settings", [{}, {"two_node": True}, {"two_node": True, "reloaded": {}}])
def test_the_remedy_for_watchdog_only_ends_in_sound_timeouts(settings: dict[str, object]) -> None:
    for node in diskless_nodes(**settings):
        node.follow(node.finding("watchdog-only"))
        assert node.is_sound and not node.finding("watchdog-only") and not node.finding("sbd-sync-timeout"), node


@pytest.mark.parametrize("sync_ms", [0, 5_000, 30_999, 31_000, 60_000])
def test_timeouts_that_do_not_suit_the_quorum_device_are_a_danger(sync_ms: int) -> None:
    for node in diskless_nodes(sync_ms=sync_ms):
        finding = node.finding("sbd-sync-timeout")
        assert (finding is None) == node.is_sound, node
        if finding:
            assert finding.level == DANGER
            node.follow(finding)
            assert node.is_sound and not node.finding("sbd-sync-timeout"), node


@pytest.mark.parametrize(
    ("settings", "is_short"),
    [
        ({"sync_ms": 0, "heuristic_s": fence_gate.WINDOW_S_MAX}, False),
        ({"sync_ms": 5_000}, True),
        ({"sync_ms": 7_000}, False),
        ({"sync_ms": 7_000, "heuristic_s": 10}, True),
        ({"sync_ms": 0, "device_timeout_ms": 60_000}, True),
    ],
)
def test_corosync_must_wait_as_long_as_the_vote_can_take(settings: dict[str, int], is_short: bool) -> None:
    for node in diskless_nodes(**settings):
        finding = node.finding("short-sync-timeout")
        assert bool(finding) == is_short
        if finding:
            node.follow(finding)
            assert node.is_sound and not node.finding("short-sync-timeout"), node


def test_the_disks_header_and_sbds_options_take_precedence() -> None:
    assert Node(35, 0, 0, disk_watchdog_s=15).finding("sbd-sync-timeout").level == WARNING
    assert not Node(5, 0, 0, disk_watchdog_s=30).finding("sbd-sync-timeout")
    assert Node(35, 70, 0, options="-n node-1 -1 5").finding("sbd-sync-timeout")
    assert not Node(5, 70, 0, options="-135").finding("sbd-sync-timeout")


def test_a_quorum_device_does_not_make_the_watchdog_trustworthy_beside_a_disk() -> None:
    assert Node(sync_ms=0, disk_watchdog_s=35).finding("watchdog-trusted")
    assert not Node(35, 70, 0).finding("watchdog-trusted")


@pytest.mark.parametrize(
    ("node", "is_blocked"),
    [
        (Node(sync_ms=0), True),
        (Node(35, sync_ms=0), False),
        (Node(), False),
        (Node(sync_ms=0, disk_watchdog_s=5), False),
        (Node(sync_ms=0, unit_state="disabled"), False),
    ],
)
def test_the_doctor_says_when_sbd_keeps_pacemaker_from_starting(monkeypatch, node: Node, is_blocked: bool) -> None:
    monkeypatch.setattr(gather.os, "geteuid", lambda: 0)
    for module in (queries, sbd_config):
        monkeypatch.setattr(module, "run", node.run)
    with pytest.raises(Unavailable) as refusal:
        gather.gather_facts(None)
    assert ("sync_timeout" in str(refusal.value)) == is_blocked


@pytest.mark.parametrize(
    ("delay", "is_enough"), [("no", False), ("29", False), ("30", True), ("1", True), ("71", True)]
)
def test_a_start_delay_must_be_as_long_as_the_one_that_yes_gives(delay: str, is_enough: bool) -> None:
    for node in (Node(15, 30, start_delay=delay), Node(5, 0, disk_watchdog_s=15, start_delay=delay)):
        assert (node.finding("sbd-no-start-delay") is None) == is_enough


@pytest.mark.parametrize(
    ("disk_watchdog_s", "limit", "is_raised"),
    [
        (5, "1min 30s", False),
        (45, "1min 30s", True),
        (60, "1min 30s", True),
        (60, "1h", False),
        (60, "infinity", False),
    ],
)
def test_the_start_delay_never_outlasts_the_units_timeout(disk_watchdog_s: int, limit: str, is_raised: bool) -> None:
    node = Node(fenced_after_s=0, disk_watchdog_s=disk_watchdog_s, start_delay="no", start_timeout=limit)
    raised = re.search(r"TimeoutStartSec=(\d+).*daemon-reload.*=yes", node.finding("sbd-no-start-delay").command)
    assert bool(raised) == is_raised and (not raised or int(raised[1]) > 2 * disk_watchdog_s)
