"""The fence agent fence_food_gate: with a stand-in for food, and with two real daemons and their witness."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from xml.etree import ElementTree

import pytest
import zmq
from support.daemons import report, serving, wait_for_failover_readiness
from support.marks import only_long
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, HOUR_S, eventually
from support.witness import WitnessHost, guardian_packet

from food.daemon.fence_gate_reader import WitnessReader
from food.guardian.daemon_process import DAEMON_NICE
from food.pacemaker.facts import fence_gate
from food.shared.files.gate_report import read_report

GATE = ROOT / "deploy/fence_food_gate"
PORT, WITNESS_PORT = 19_494, 19_498
LONG_S = int(HOUR_S)


@pytest.fixture
def gate(tmp_path):
    """Provide a function that runs the gate as Pacemaker does, with a shell script as the command `food`."""

    def run(script, *arguments, run_directory="", **options):
        food = tmp_path / "food"
        food.write_text(f"#!/bin/sh\n{script}\n")
        food.chmod(0o755)
        environment = os.environ | {"FOOD_COMMAND": str(food), "FOOD_RUN_DIR": run_directory, "PYTHONPATH": str(ROOT)}
        given, began = "\n".join(f"{name}={value}" for name, value in options.items()), time.monotonic()
        done = subprocess.run(
            [GATE, *arguments], input=given, env=environment, capture_output=True, text=True, timeout=HANG_TIMEOUT_S
        )
        done.took_s = time.monotonic() - began
        return done

    return run


@pytest.mark.parametrize("action", ["reboot", "off", "on", "status", "monitor", "metadata", "validate-all", "list", ""])
def test_no_action_with_a_target_succeeds_and_permission_ends_the_wait(gate, action):
    done = gate("exit 0", action=action, nodename="node1", bound_s=LONG_S, window_s=LONG_S)
    assert done.returncode == 1 and done.stderr


@pytest.mark.parametrize("script", ["exec /missing/python", "sleep 1.2"], ids=["broken", "permission after the window"])
def test_without_a_timely_permission_it_waits_for_its_whole_bound(gate, script):
    done = gate(script, action="reboot", nodename="n2", bound_s=2, window_s=1)
    assert done.returncode == 1 and done.took_s >= 2


@only_long
@pytest.mark.parametrize(
    "has_evidence, long_wait_s, least_s",
    [(False, LONG_S, 2), (True, "", 2), (True, "1h", 2), (True, 5, 5), (True, 1, 4)],
    ids=["no evidence", "no long wait", "invalid", "long wait", "twice the bound"],
)
def test_the_script_ends_the_wait_of_a_food_that_hangs(gate, has_evidence, long_wait_s, least_s):
    script = "trap '' HUP; " * has_evidence + f"exec sleep {LONG_S}"
    done = gate(script, action="reboot", nodename="n2", bound_s=2, window_s=1, long_wait_s=long_wait_s)
    assert done.returncode == 1 and done.took_s >= least_s


@only_long
@pytest.mark.parametrize("max_wait_s, expected_s", [("", 4), ("1h", 4), (3, 4), (6, 6)])
def test_the_script_lets_food_wait_beyond_the_long_wait_only_with_max_wait_s(gate, max_wait_s, expected_s):
    script = f"echo $FOOD_GATE_MAX_WAIT_S; [ $2 = wait ] || exit 1; trap '' HUP; exec sleep {LONG_S}"
    done = gate(script, action="reboot", nodename="n2", bound_s=2, window_s=1, long_wait_s=4, max_wait_s=max_wait_s)
    assert done.stdout.split() == [str(expected_s)] and done.took_s >= expected_s


HANGING_GATE = """
import time, zmq
from food.core.two_nodes.record_history import RecordActivity
from food.daemon import fence_gate_wait

def request(*_, **__):
    if not replies:
        time.sleep({hang_s})
        raise SystemExit(0)
    return replies.pop()

replies = [{{"rc": 0, **RecordActivity(0, 2, {changed_ago_ms}, 0, False, answered_ms=0)._asdict()}}]
fence_gate_wait.request = request
fence_gate_wait.WaitingGate(zmq.Context(), "food", "n2", 0, 5, 5).run()
"""


@only_long
@pytest.mark.parametrize("changed_ago_ms, hang_s, status", [(None, LONG_S, -signal.SIGALRM), (0, 6, 0)])
def test_the_limit_ends_a_gate_that_hangs_unless_it_has_evidence(changed_ago_ms, hang_s, status):
    code = HANGING_GATE.format(changed_ago_ms=changed_ago_ms, hang_s=hang_s)
    environment = os.environ | {"FOOD_GATE_MAX_WAIT_S": str(LONG_S)}
    done = subprocess.run([sys.executable, "-c", code], cwd=ROOT, env=environment, timeout=HANG_TIMEOUT_S)
    assert done.returncode == status


def test_food_is_asked_with_the_priority_of_its_daemon(gate, tmp_path):
    """An overloaded node that serves would otherwise answer too late, and be reset or fenced."""
    script = f"nice >>{tmp_path}/niceness; exit 1"
    gate(script, "heuristic", "food", str(LONG_S))
    gate(script, action="reboot", nodename="n2", bound_s=2, window_s=1, long_wait_s=LONG_S)
    permitted = subprocess.run(["nice", "-n", str(DAEMON_NICE), "nice"], capture_output=True, text=True, check=True)
    assert set((tmp_path / "niceness").read_text().split()) == {permitted.stdout.strip()}


def test_monitor_and_metadata_need_no_food_and_offer_no_unfencing(gate):
    assert [gate("exit 1", action="monitor", bound_s=one).returncode for one in (9, "9s", 0, "")] == [0, 1, 1, 1]
    metadata = ElementTree.fromstring(gate("exit 1", "-o", "metadata").stdout)
    assert {one.get("name") for one in metadata.iter("action")} & {"on", "off", "reboot"} == {"off", "reboot"}
    defaults = {one.get("name"): one.find("content").get("default") for one in metadata.iter("parameter")}
    assert [int(defaults["bound_s"]), int(defaults["window_s"])] == [
        fence_gate.DEFAULT_BOUND_S,
        fence_gate.DEFAULT_WINDOW_S,
    ]


def test_the_gate_passes_with_the_claim_and_the_heuristic_also_on_the_primary(gate):
    with WitnessHost(WITNESS_PORT) as host, serving(2, PORT) as pair:
        (file,) = host.add("a")
        for node in pair:
            node.send(witness=guardian_packet(file))
        eventually("the witness", lambda: all(report(node, True).get("witness") for node in pair))
        wait_for_failover_readiness(pair)
        for node in pair:
            node.send(settings=node.settings | {"takeover_ms": 1_000})
        n1 = pair["n1"]
        eventually("a closed gate", lambda: n1.request("fence-gate", node="n2")["rc"])
        assert n1.request("fence-gate", node="n2", hold_ms=-1)["rc"] == 2

        def ask(*arguments, node=n1, **options):
            food = f'exec {sys.executable} -m food "$@"'
            return gate(food, *arguments, run_directory=str(node.run_dir.parent), **options).returncode

        assert ask("heuristic", "stopped", str(LONG_S)) == 1
        assert ask("heuristic", "run", str(LONG_S)) == 0
        assert ask("heuristic", "run", str(LONG_S), node=pair["n2"]) == 1  # at once, because the peer answers
        pair["n2"].kill(signal.SIGSTOP)
        assert ask(action="reboot", nodename="n2", resource="run", bound_s=LONG_S, window_s=LONG_S) == 1
        assert host.records()["a"].claimant_node == "n1"
        assert ask("heuristic", "run", str(LONG_S)) == 0


# --- Without a daemon ---

CIB = """<cib><configuration><nodes><node uname="n1"/><node uname="n2"/></nodes><resources>
<primitive id="food" provider="food" type="food"><instance_attributes>
<nvpair name="witness" value="{witness}"/><nvpair name="takeover_ms" value="1000"/>
</instance_attributes></primitive></resources></configuration></cib>"""


def write_witness_file(path, file):
    path.touch(0o600)
    path.write_text(file.format())


def new_reader(context, tmp_path):
    return WitnessReader(
        context, str(tmp_path / "witness"), str(tmp_path / "data"), lambda: int(time.monotonic() * 1000)
    )


@only_long
@pytest.mark.parametrize("is_dns_down", [True, False])
def test_the_gates_reader_uses_the_saved_addresses_until_dns_answers(tmp_path, monkeypatch, is_dns_down):
    with WitnessHost(WITNESS_PORT) as host, zmq.Context() as context:
        [file] = host.add("a")
        address, file.host = file.host, "witness.invalid"
        write_witness_file(tmp_path / "witness", file)
        saved = address if is_dns_down else "127.0.9.9"  # an outdated one
        (tmp_path / "data.witness-addresses").write_text(json.dumps({file.host: [saved]}))
        may_answer = threading.Event()
        monkeypatch.setattr(type(file), "resolve", lambda _: may_answer.wait() and [address])
        reader = new_reader(context, tmp_path)
        try:
            if not is_dns_down:
                assert eventually("a failed call", lambda: reader.poll(0.1))[0].record is None
                may_answer.set()
            eventually("the record", lambda: (result := reader.poll(0.1)) and result[0].record is not None)
        finally:
            may_answer.set()
            reader.disconnect()


@only_long
def test_the_gates_reader_outlasts_a_missing_file_and_a_restart_of_the_witness(tmp_path):
    with WitnessHost(WITNESS_PORT) as host, zmq.Context() as context:
        reader = new_reader(context, tmp_path)

        def wait_for_result(has_record):
            eventually(
                "a result", lambda: (result := reader.poll(0.1)) and (result[0].record is not None) == has_record
            )

        try:
            assert reader.poll(0) is None
            write_witness_file(tmp_path / "witness", *host.add("a"))
            wait_for_result(has_record=True)
            host.stop()
            wait_for_result(has_record=False)
            host.start()
            wait_for_result(has_record=True)
        finally:
            reader.disconnect()


@only_long
@pytest.mark.parametrize("daemon", ["stopped", "hung"])
@pytest.mark.parametrize("witness_answers", [True, False])
def test_without_a_daemon_only_a_silent_witness_extends_the_wait(tmp_path, daemon, witness_answers):
    (food := tmp_path / "command").write_text(f'#!/bin/sh\nexec {sys.executable} -m food "$@"\n')
    food.chmod(0o755)
    (tmp_path / "cib.xml").write_text(CIB.format(witness=tmp_path / "witness"))
    environment = os.environ | {"FOOD_COMMAND": str(food), "FOOD_RUN_DIR": str(tmp_path), "PYTHONPATH": str(ROOT)}
    environment["FOOD_CIB_FILE"] = str(tmp_path / "cib.xml")
    if daemon == "hung":
        (tmp_path / "food").mkdir()
        (tmp_path / "food/control.sock").touch()
    with WitnessHost(WITNESS_PORT) as host:
        write_witness_file(tmp_path / "witness", *host.add("a"))
        if not witness_answers:
            host.stop()
        with subprocess.Popen([GATE], stdin=subprocess.PIPE, env=environment, text=True) as process:
            process.stdin.write(f"action=off\nnodename=n2\nbound_s=15\nwindow_s=1\nlong_wait_s={LONG_S}\n")
            process.stdin.close()
            eventually("a decision", lambda: process.poll() or read_report(str(tmp_path), "food"))
            if report := read_report(str(tmp_path), "food"):
                os.kill(report.pid, signal.SIGTERM)
        assert (report is None) == witness_answers and process.returncode == 1
        assert read_report(str(tmp_path), "food") is None
