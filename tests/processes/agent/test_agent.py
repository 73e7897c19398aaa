"""The agent as Pacemaker runs it, with a real guardian, a fake daemon and fake Pacemaker CLI tools.

Its requests must match the golden file tests/support/agent_requests.json, which the daemon's tests also use.
FOOD_REWRITE_GOLDEN=1 regenerates that file.
"""

from __future__ import annotations

import json
import os
import re
import resource
import signal
import statistics
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import msgpack
import pytest
from support.agent_node import HOUR, PROMOTED_MONITOR, PYTHON, RECURRING, AgentNode
from support.marks import only_long, plain_cases
from support.paths import AGENT, ROOT, SUPPORT
from support.waiting import HANG_TIMEOUT_MS, HANG_TIMEOUT_S, HOUR_S, eventually, exited

from agent import command_line
from food.guardian import locks

GOLDEN = SUPPORT / "agent_requests.json"


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[AgentNode]:
    with closing(AgentNode(tmp_path_factory.mktemp("shared"))) as found:
        assert found("start", OCF_RESKEY_watchdog_ms="600000") == 0, found.errors
        yield found


@pytest.fixture
def running(shared: AgentNode) -> Iterator[AgentNode]:
    """Provide a running node, for tests that only change its fake daemon's replies."""
    program = shared.program
    yield shared
    shared.program = program
    shared.replies()


def role(rc: int, reason: str = "") -> dict[str, Any]:
    return {"v": 1, "rc": rc, "reason": reason, "role": "backup"}


# --- Start, stop, monitor ---


def test_start_returns_once_monitor_succeeds_and_stop_once_it_does_not(node: AgentNode) -> None:
    """As Pacemaker does, this reads the agent's output until every process has closed it: the guardian, too."""
    assert node("validate-all") == 0 and not node.run_dir.exists()
    assert node("monitor") == 7
    assert node("start", OCF_RESOURCE_INSTANCE="food:1") == 0, "the instance number is not part of the name"
    assert node("monitor") == 0
    pid = node.pid(locks.DAEMON_LOCK)
    assert node("start") == 0 and node.pid(locks.DAEMON_LOCK) == pid, "idempotent"
    if os.geteuid() == 0:  # after a change of `user`, food asks the operator for `chown -R` of the run directory
        os.chown(node.run_dir / locks.GUARDIAN_LOCK, 12345, 12345)
    assert node("stop") == 0
    assert node.pid(locks.GUARDIAN_LOCK) is None and node.pid(locks.DAEMON_LOCK) is None
    assert node("monitor") == 7
    assert node("stop") == 0, "idempotent"


def test_a_unique_clone_is_refused_with_the_remedy(node: AgentNode) -> None:
    """Its score names would include instance numbers, so it would silently never be promoted."""
    unique = {"OCF_RESOURCE_INSTANCE": "food:1", "OCF_RESKEY_CRM_meta_globally_unique": "true"}
    assert node("start", **unique) == 6
    assert "globally-unique" in node.reason
    assert node("stop", **unique) == 0
    assert node("monitor", **unique) == 7


@pytest.mark.parametrize("name", ["promoted_max", "master_max"])
def test_two_primaries_are_refused(node: AgentNode, name: str) -> None:
    """Each promotion would depose the other primary, so the role would move forever."""
    wrong = {f"OCF_RESKEY_CRM_meta_{name}": "2"}
    assert node("start", **wrong) == 2
    assert "promoted-max" in node.reason
    assert node("monitor", **wrong) == 7


def test_a_guardian_whose_start_was_killed_does_not_come_up(node: AgentNode) -> None:
    """The following stop may check for the guardian before it holds its lock, and find nothing to stop."""
    words = [node.environment["FOOD_COMMAND"], "--id", "food", "--run-dir", str(node.run_dir), "--node", "n1"]
    for name in ("data_dir", "user", "key_file", "daemon"):
        words += [f"--{name.replace('_', '-')}", node.environment[f"OCF_RESKEY_{name}"]]
    reading, writing = os.pipe()
    os.close(reading)  # simulates the agent's exit
    with subprocess.Popen(words, env=node.environment, stderr=writing) as guardian:
        os.close(writing)
        assert guardian.wait(HANG_TIMEOUT_S)
    assert node.pid(locks.GUARDIAN_LOCK) is None and node.pid(locks.DAEMON_LOCK) is None
    assert not (node.run_dir / "attributes").exists()


def test_monitor_returns_the_daemons_status(running: AgentNode) -> None:
    """The daemon decides whether degraded states are reported. 5 is not a valid reply to a monitor."""
    for answer in (0, 8, 9, 190, 191, 1, 5):
        running.replies(monitor=role(answer, "some reason"))
        assert running("monitor") == (1 if answer == 5 else answer)
        assert (running.reason != "") == (answer not in (0, 8)), answer


@only_long
def test_a_monitor_does_not_fail_a_dead_primary_whose_role_is_being_moved(node: AgentNode) -> None:
    """After a failed monitor, Pacemaker would restart it first and promote another node only then."""
    node.set_constants({"controllers.failure_report.ROLE_MOVE_LIMIT_S": HOUR_S})
    node.count_waits()
    assert node("start", OCF_RESKEY_watchdog_ms="500") == 0
    node.send_from_daemon(node.cli.make_n2_promotable())
    node.take_role("primary")
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    assert node("monitor", **PROMOTED_MONITOR) == 8, "it waits for the stopped daemon until the guardian kills it"
    assert node("monitor", **PROMOTED_MONITOR) == 8
    assert node("monitor") == 7, "a probe"
    assert node("demote") == 0
    assert node("monitor", **RECURRING) == 7, "no other node has a score, so there is no promote to wait for"
    cib, hangs = node.cli.directory / "output.cibadmin", node.cli.directory / "hang.cibadmin"
    cib.write_text('<nvpair name="master-food" value="100"/>')
    assert node("monitor", **RECURRING) == 0, "a throttled Pacemaker has not begun the promote yet"
    cib.write_text('<nvpair name="master-food" value="100"/> <lrm_rsc_op operation="promote"/>')
    assert node("monitor", **RECURRING) == 7
    assert "stalled" in node.reason
    hangs.touch()
    assert node("monitor", **RECURRING) == 0, "a slow Pacemaker has probably not begun it either"
    hangs.unlink()


def test_a_monitor_fails_a_dead_primary_whose_role_did_not_move(node: AgentNode) -> None:
    node.set_constants({"controllers.failure_report.ROLE_MOVE_LIMIT_S": 0.1})
    assert node("start") == 0
    node.take_role("primary")
    node.kill(locks.DAEMON_LOCK)
    eventually("it is reported", lambda: node.cli.calls("crm_resource --fail"))
    assert node("monitor", **PROMOTED_MONITOR) == 7 and "SIGKILL" in node.reason
    assert node("monitor") == 7 and "SIGKILL" in node.reason


def test_monitor_of_an_unresponsive_daemon_returns_in_time(running: AgentNode) -> None:
    running.replies(monitor=None)
    running.count_waits()
    assert running("monitor", OCF_RESKEY_CRM_meta_timeout="400") == 1
    assert running.waited_s < 0.32, "the agent leaves a quarter for its own start and end"
    assert "0.3 s" in running.reason


def test_interpreter_startup_counts_against_the_timeout(node: AgentNode) -> None:
    """A slow start of Python would let Pacemaker's timeout come first, which shows no reason."""
    started_s = f"runpy.run_path({str(AGENT)!r})['timer'].started_s"
    program = f"import runpy, time; time.sleep(0.3); print(time.monotonic() - {started_s})"
    assert float(subprocess.check_output([*PYTHON, "-c", program])) >= 0.3


@only_long
def test_start_gives_a_slow_daemon_more_time_with_each_request(node: AgentNode) -> None:
    node.run_dir.mkdir(parents=True)
    node.replies(monitor=None)

    def given_ms() -> list[int]:
        return [msgpack.unpackb(frame)["timeout_ms"] for frame in node.agent_requests("monitor")]

    with subprocess.Popen([*node.program, "start"], env=node.environment) as start:
        eventually("a request", given_ms)
        node.replies()
        assert start.wait(HANG_TIMEOUT_S) == 0
    assert given_ms()[-1] >= 2 * given_ms()[0]


def test_malformed_reply_fails_a_monitor(running: AgentNode) -> None:
    running.replies(monitor="c1")
    assert running("monitor") == 1 and "malformed" in running.reason


def test_start_of_a_daemon_that_dies_gives_its_reason_and_the_next_start_works(node: AgentNode) -> None:
    assert node("start", FAKE_DAEMON="dies") == 1
    assert "made of cheese" in node.reason
    assert node("stop") == 0
    assert node("start") == 0, node.errors


@only_long
def test_start_replaces_a_hung_daemon(node: AgentNode) -> None:
    """After a start that failed, Pacemaker would start no food on this node until an operator's cleanup."""
    node.run_dir.mkdir(parents=True)
    node.replies(monitor=None)
    node.send_from_daemon(node.cli.make_n2_promotable(), {"role": "backup"})

    def stop_the_first() -> None:
        eventually("a request", lambda: node.agent_requests("monitor"))
        node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
        node.replies()

    other = threading.Thread(target=stop_the_first)
    other.start()
    assert node("start", OCF_RESKEY_watchdog_ms="500") == 0, node.errors
    other.join()
    assert node("monitor") == 0
    assert len(node.heard("hello")) == 2, "two daemons were started"


@plain_cases(1)
@pytest.mark.parametrize("with_crash_reporter", [False, True])
def test_start_replaces_a_killed_guardian(node: AgentNode, with_crash_reporter: bool) -> None:
    node.run_dir.mkdir(parents=True)
    node.replies(monitor=role(1, "still reading"))

    def kill_the_first() -> None:
        eventually("a request", lambda: node.agent_requests("monitor"))
        guardian, daemon = node.pid(locks.GUARDIAN_LOCK), node.pid(locks.DAEMON_LOCK)
        (os.killpg if with_crash_reporter else os.kill)(guardian, signal.SIGKILL)
        eventually("the daemon's end", lambda: node.pid(locks.DAEMON_LOCK) != daemon)
        node.replies()

    other = threading.Thread(target=kill_the_first)
    other.start()
    assert node("start") == 0, node.errors
    other.join()
    assert node("monitor") == 0
    assert len(node.heard("hello")) == 2, "two daemons were started"


def test_start_fails_if_its_second_guardian_is_killed_too(node: AgentNode) -> None:
    launches = node.directory / "launches"
    node.set_constants({}, f"import os; os.system('echo >> {launches}'); os.kill(os.getpid(), 9)")
    assert node("start") == 1 and "killed by signal 9" in node.reason
    assert launches.read_text().count("\n") == 2


@only_long
def test_start_waits_until_the_daemon_is_ready(node: AgentNode) -> None:
    node.run_dir.mkdir(parents=True)
    node.replies(monitor=role(1, "still reading"))
    node.count_waits()

    # On a busy machine, the first ones expire before the daemon's first reply. The agent's margin, a quarter of
    # the timeout, must cover the fixed waits with which it then cleans up the previous attempt.
    timeouts_ms = count(1_200, 1_200)

    def gives_the_reason() -> bool:
        timeout_ms = next(timeouts_ms)
        assert node("start", OCF_RESKEY_CRM_meta_timeout=str(timeout_ms)) == 1 and node.waited_s < timeout_ms / 1000
        return "still reading" in node.reason

    eventually("the daemon's reason", gives_the_reason)
    node.replies()
    assert node("start") == 0


@only_long
def test_start_terminates_a_guardian_whose_daemon_died_earlier(node: AgentNode) -> None:
    assert node("start") == 0
    node.take_role("primary")
    node.kill(locks.DAEMON_LOCK)
    assert node.pid(locks.GUARDIAN_LOCK), "the guardian waits for the role to move"
    assert node("start") == 0
    assert node("monitor") == 0


def test_start_leaves_the_instance_unpromoted(running: AgentNode) -> None:
    before = running.agent_requests("demote")
    running.replies(monitor=role(8))
    assert running("start") == 0
    assert len(running.agent_requests("demote")) == len(before) + 1


def test_stop_kills_processes_that_do_not_exit(node: AgentNode) -> None:
    assert node("start") == 0
    for lock in (locks.DAEMON_LOCK, locks.GUARDIAN_LOCK):
        node.kill(lock, signal.SIGSTOP)
    node.count_waits()
    assert node("stop", OCF_RESKEY_CRM_meta_timeout="2000") == 0
    assert node.waited_s < 2
    assert node("monitor") == 7


@only_long
@pytest.mark.parametrize("healed", [True, pytest.param(False, marks=only_long)])
def test_stop_retries_a_failed_cleanup_and_reports_what_may_be_left(node: AgentNode, healed: bool) -> None:
    assert node("start") == 0
    node.take_score(100)
    node.kill(locks.GUARDIAN_LOCK)
    eventually("the daemon's end", lambda: node.pid(locks.DAEMON_LOCK) is None)
    assert node("monitor") == 7 and "probably killed" in node.reason
    broken = node.cli.directory / "fail.crm_master"
    broken.write_text("attrd does not answer")

    def heal() -> None:
        eventually("a second try", lambda: len(node.cli.calls("crm_master", "-D")) > before + 1)
        broken.unlink()

    before = len(node.cli.calls("crm_master", "-D"))
    if healed:
        threading.Thread(target=heal).start()
    node.count_waits()
    timeout_s = 60 if healed else 3
    assert node("stop", OCF_RESKEY_CRM_meta_timeout=f"{timeout_s}000") == 0
    assert node.waited_s < timeout_s
    assert (node.cli.score is None) == healed
    assert ("promotion score" in node.errors) != healed


def kill_all_and_make_the_deletion_hang(node: AgentNode, times: int) -> Path:
    """Leave a score without a guardian. Return the file in which the calls that hang list their PIDs."""
    assert node("start") == 0
    node.take_score(100)
    node.kill(locks.GUARDIAN_LOCK)
    hung, tool = node.directory / "hung", node.cli.bin / "crm_master"
    hung.touch()
    hang = f"[ $(wc -l <{hung}) -ge {times} ] || {{ echo $$ >>{hung}; exec sleep {HOUR_S}; }}"
    tool.write_text(tool.read_text().replace("\n", f"\n{hang}\n", 1))
    return hung


@only_long
def test_stop_tries_again_after_a_tool_has_hung_for_long(node: AgentNode) -> None:
    hung = kill_all_and_make_the_deletion_hang(node, times=1)
    node.set_constants({"cleanup.TIMEOUT_FRACTION": 0})
    # As if the first attempt had taken longer than the time for retries.
    program = f"import sys, runpy; sys.path.insert(0, {str(ROOT)!r}); import agent.shutdown as module; "
    program += f"module.CLEAR_TIMEOUT_S = 0; runpy.run_path({str(AGENT)!r}, run_name='__main__')"
    node.program = [*PYTHON, "-c", program]
    assert node("stop") == 0 and node.cli.score is None
    eventually("the end of the hung tool", exited(int(hung.read_text())))


@only_long
def test_a_stop_that_runs_out_of_time_leaves_no_tool_behind(node: AgentNode) -> None:
    """It would delete the next daemon's score."""
    hung = kill_all_and_make_the_deletion_hang(node, times=100)
    node.set_constants({"cleanup.TIMEOUT_FRACTION": HOUR_S})
    node.count_waits()
    assert node("stop", OCF_RESKEY_CRM_meta_timeout="6000") == 0 and node.waited_s < 5
    eventually("the end of the hung tool", exited(int(hung.read_text())))


# --- Promote, demote, notify, reload ---


def test_promote_and_demote_ask_the_daemon_and_report_its_reason(running: AgentNode) -> None:
    assert running("promote") == 0 and running("demote") == 0
    running.replies(promote=role(1, "no answer from n2, n3"), demote=role(1, "disk"))
    assert running("promote") == 1 and running.reason == "no answer from n2, n3"
    assert running("demote") == 1 and running.reason == "disk"


def test_promote_of_a_dead_daemon_fails_at_once(node: AgentNode) -> None:
    node.count_waits()
    assert node("promote", **HOUR) == 7
    assert node.waited_s < 1


@only_long
def test_promote_notices_a_death_before_its_budget_ends(node: AgentNode) -> None:
    assert node("start") == 0
    node.replies(promote=None)
    node.take_role("candidate")
    argv = [*PYTHON, str(AGENT), "promote"]
    process = subprocess.Popen(argv, env=node.environment | HOUR, stderr=subprocess.PIPE, text=True)
    eventually("asked", lambda: node.agent_requests("promote"))
    node.kill(locks.DAEMON_LOCK)
    assert process.wait(HANG_TIMEOUT_S) == 7
    assert process.stderr is not None
    assert "SIGKILL" in process.stderr.read()
    process.stderr.close()


def test_demote_of_a_dead_daemon_succeeds_at_once_and_tells_the_guardian(node: AgentNode) -> None:
    assert node("start") == 0
    node.take_role("primary")
    node.kill(locks.DAEMON_LOCK)
    node.count_waits()
    assert node("demote", **HOUR) == 0
    assert node.waited_s == 0
    assert (node.run_dir / "demoted").exists()
    assert node("stop") == 0
    assert node("demote") == 0, "also without guardian and daemon"


def test_a_stopped_daemon_holds_its_lock_and_demote_waits_for_it(node: AgentNode) -> None:
    assert node("start", OCF_RESKEY_watchdog_ms="60000") == 0
    node.kill(locks.DAEMON_LOCK, signal.SIGSTOP)
    assert node("demote", OCF_RESKEY_CRM_meta_timeout="400") == 1


def test_notify_never_fails_and_never_waits(running: AgentNode) -> None:
    assert running("notify", OCF_RESOURCE_INSTANCE="stopped") == 0
    before = running.agent_requests("notify")
    running.replies(notify=None)
    running.count_waits()
    assert running("notify") == 0
    assert running.waited_s == 0
    eventually("the daemon gets it all the same", lambda: running.agent_requests("notify") != before)


def test_reload_never_fails(running: AgentNode) -> None:
    assert running("reload-agent", OCF_RESOURCE_INSTANCE="stopped") == 0, "a status other than 0 bans the node"
    assert running("reload-agent", OCF_RESKEY_watchdog_ms="1") == 0
    running.replies(reload=role(1, "the daemon's reason"))
    assert running("reload") == 0 and "the daemon's reason" in running.reason


# --- The golden file ---

NOTIFY = {
    "OCF_RESKEY_CRM_meta_notify_type": "post",
    "OCF_RESKEY_CRM_meta_notify_operation": "promote",
    "OCF_RESKEY_CRM_meta_notify_promote_uname": "n2",
    "OCF_RESKEY_CRM_meta_notify_demote_uname": " ",
    "OCF_RESKEY_CRM_meta_notify_promoted_uname": "n1",
    "OCF_RESKEY_CRM_meta_notify_slave_uname": "n2 n3 ",
    "OCF_RESKEY_CRM_meta_notify_available_uname": "n1 n2 n3",
}
FRAMES: dict[str, tuple[str, dict[str, str]]] = {
    "monitor": ("monitor", {"OCF_RESKEY_CRM_meta_interval": "10000", "OCF_RESKEY_key_file": ""}),
    "probe": ("monitor", {}),
    "promote": ("promote", {}),
    "demote": ("demote", {}),
    "notify": ("notify", NOTIFY),
    "reload": (
        "reload-agent",
        {
            "OCF_RESKEY_watchdog_ms": "2000",
            "OCF_RESKEY_degraded": "true",
            "OCF_RESKEY_key_file": "",
            "OCF_RESKEY_plaintext": "insecure-no-keys",
        },
    ),
}


def test_requests_are_those_of_the_golden_file(running: AgentNode) -> None:
    """timeout_ms is the time that the action has left, so it is replaced by 1000 here."""
    found = {}
    for name, (action, environment) in FRAMES.items():
        before = len(running.agent_requests(action.split("-")[0]))
        assert running(action, **environment) == 0
        frames = eventually("asked", lambda a=action, b=before: running.agent_requests(a.split("-")[0])[b:])
        request = msgpack.unpackb(frames[0])
        assert 0 < request["timeout_ms"] <= HANG_TIMEOUT_MS - 1_000
        found[name] = {"request": request | {"timeout_ms": 1000}}
        found[name]["hex"] = msgpack.packb(found[name]["request"]).hex()
    golden = json.loads(GOLDEN.read_text()) if GOLDEN.exists() else {}
    if os.environ.get("FOOD_REWRITE_GOLDEN"):
        golden["requests"] = found
        GOLDEN.write_text(json.dumps(golden, indent=1) + "\n")
    assert found == golden["requests"]


# --- The agent itself ---


def test_exit_reason_has_pacemakers_prefix(node: AgentNode) -> None:
    assert node("frobnicate", OCF_EXIT_REASON_PREFIX="why:") == 3
    assert re.match("why:.*frobnicate", node.errors.splitlines()[-1])


def test_an_unexpected_error_is_exit_code_1_with_a_reason(node: AgentNode) -> None:
    deep = node.directory / ("x" * 100)
    (deep / "food").mkdir(parents=True)
    lock = locks.acquire(str(deep / "food" / locks.DAEMON_LOCK))  # the path is too long for a socket
    assert node("monitor", FOOD_RUN_DIR=str(deep)) == 1
    os.close(lock)
    assert "ZMQError" in node.reason


@only_long
def test_only_check_level_0_skips_the_checks_of_the_host(node: AgentNode) -> None:
    absent = {"OCF_RESKEY_user": "no-such-user", "OCF_RESKEY_witness": "/absent"}
    assert node("validate-all", OCF_CHECK_LEVEL="0", **absent) == 0
    assert node("validate-all", OCF_CHECK_LEVEL="0", OCF_RESKEY_port="many") == 2
    assert node("validate-all", OCF_CHECK_LEVEL="10", **absent) == node("validate-all", **absent) == 2


def test_usage_and_metadata_are_complete(node: AgentNode) -> None:
    assert node("usage") == 0 and "validate-all" in node.output
    assert node("meta-data", OCF_RESOURCE_INSTANCE="") == 0
    root = ElementTree.fromstring(node.output)
    assert root.findtext("version") == "1.1"
    parameters = {item.get("name"): item for item in root.iter("parameter")}
    assert parameters["port"].get("unique") == "1"
    live = {name for name, item in parameters.items() if item.get("reloadable") == "1"}
    limits = {"watchdog_ms", "isolation_ms", "quota_mib", "history_mib"}
    released = {"client_addresses", "key_file", "plaintext", "degraded", "log_level", *limits}
    assert released <= live == set(command_line.RELOADABLE)
    assert all(item.findtext("longdesc") and item.findtext("shortdesc") for item in parameters.values())
    assert root.findtext("longdesc", "").startswith("Run foodctl setup")
    is_advanced = [item.findtext("longdesc", "").startswith("Advanced") for item in parameters.values()]
    assert [*parameters][:2] == ["witness", "takeover_ms"] and is_advanced == sorted(is_advanced) and any(is_advanced)
    intervals = [item.get("interval") for item in root.iter("action") if item.get("name") == "monitor"]
    assert len(set(intervals)) == 2
    offered = {item.get("name") for item in root.iter("action")}
    assert offered >= {"start", "stop", "promote", "demote", "notify", "reload-agent", "validate-all", "meta-data"}


@only_long
def test_a_monitor_costs_little_more_than_its_imports(running: AgentNode) -> None:
    """The whole process may take at most 1.6 times as long as `python -c "import zmq, msgpack"`, run alternately."""
    ours: list[float] = []
    imports: list[float] = []
    for _ in range(20):
        for argv, times in (
            ([*PYTHON, str(AGENT), "monitor"], ours),
            ([sys.executable, "-c", "import zmq, msgpack"], imports),
        ):
            before = resource.getrusage(resource.RUSAGE_CHILDREN)
            subprocess.run(argv, env=running.environment, check=True, capture_output=True)
            after = resource.getrusage(resource.RUSAGE_CHILDREN)
            times.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
    assert statistics.median(ours) <= 1.6 * statistics.median(imports)
