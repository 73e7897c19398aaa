"""The witness and the takeover that `foodctl setup` chooses for a new clone, on a CIB file."""

import re
import shlex
from xml.etree import ElementTree

import pytest
from lab import initial_files, layout
from support.file_cluster import FileCluster
from support.foodctl import Foodctl
from support.marks import only_long

from food import __version__
from food.foodctl.facts import gather
from food.foodctl.interface import OUTCOME_UNKNOWN, REFUSED, UNAVAILABLE
from food.foodctl.setup import command, witness
from food.foodctl.setup.readiness import Ineffective
from food.pacemaker.facts import fence_gate, scheduler
from food.pacemaker.facts.model import FoodResource
from food.shared.security.encryption_keys import ClientKeys
from food.shared.security.witness_file import WitnessFile
from food.shared.wire.witness import Record, WitnessReply, pack_record
from food.shared.witness_link import UNREACHABLE

GATE, BOTH = "food-gate", {"witness", "takeover_ms"}
UNUSED = WitnessReply(0, b"")


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    """Provide two running nodes with the default witness file, whose witness replies with `cluster.reply`."""

    def ask_daemons(resource, _):
        versions, offers = dict.fromkeys(cluster.nodes, __version__), dict.fromkeys(cluster.nodes, "")
        return FoodResource(resource, versions, cluster.nodes, primary="n1", witness_offers=offers)

    cluster = FileCluster(tmp_path, monkeypatch)
    cluster.skip_simulations()
    cluster.declines_witness = False
    cluster.reply = UNUSED
    load(cluster)
    write_witness_file(cluster.witness_file)
    monkeypatch.setattr(witness, "_read_record", lambda _: cluster.reply)
    monkeypatch.setattr(witness, "check_location", lambda *_: None)
    monkeypatch.setattr(gather, "ask_daemons", ask_daemons)
    return cluster


def load(cluster, nodes=2):
    cluster.load(ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", nodes))))


def write_witness_file(path):
    path.touch(0o600)
    path.write_text(WitnessFile("ab" * 8, "127.0.0.1", 1, ClientKeys(bytes(32), bytes(32))).format())


def chosen(cluster, name="food"):
    return cluster.resource(name).parameters.keys() & BOTH


def notes(result):
    return "\n".join(result.json()["notes"])


def refusal(cluster, *words):
    """Return the error with which setup refuses a plain pair. Assert that it ends with the argument that allows one."""
    error = cluster.setup("--yes", *words, code=REFUSED).json()["error"]
    assert error.endswith(" witness=") and error.count("nothing was changed") == 1
    return error


def follow_advice(cluster, text):
    (advice,) = re.findall(r"run: foodctl (.*)", text)
    cluster.setup("--yes", *(word for word in shlex.split(advice) if word != "setup"))


def test_a_new_pair_gets_the_witness_the_takeover_and_the_gate(cluster):
    text = notes(cluster.setup("--yes"))
    parameters = cluster.resource().parameters
    assert (parameters["witness"], parameters["takeover_ms"]) == (str(cluster.witness_file), "1000")
    assert cluster.resource(GATE) and "Other resources may wait" in text and "ordered before its promote" in text


@only_long
def test_the_plan_shows_steps_and_notes_and_only_a_dry_run_shows_the_commands(cluster):
    dry_run = Foodctl()("setup", "--dry-run").out
    result = cluster.setup("--yes")
    shown, fields = result.err, result.json()  # with JSON output, the plan goes to standard error
    assert any("<primitive" in change["command"] for change in fields["changes"])
    for change in fields["changes"]:
        assert change["text"] in shown and change["command"] not in shown and change["command"] in dry_run
    assert f"witness={cluster.witness_file}" in shown and "takeover_ms=1000" in shown
    assert len(fields["notes"]) == 3 and max(map(len, shown.splitlines())) < 300
    assert not re.search(r"\b0\.\d+\.\d+", shown), "a new cluster has no older version"


@only_long
@pytest.mark.parametrize(
    "nodes, words, expected",
    [
        (3, [], {"takeover_ms"}),
        (3, ["takeover_ms="], set()),
        (3, ["args=--takeover-ms 2000"], set()),
        (2, ["takeover_ms="], {"witness"}),
        (2, ["takeover_ms=2000"], BOTH),
        (2, ["witness="], set()),
    ],
)
def test_a_default_yields_to_the_operators_choice(cluster, nodes, words, expected):
    load(cluster, nodes)
    text = notes(cluster.setup("--yes", *words))
    assert chosen(cluster) == expected
    assert ("gets no takeover" in text) == (not fence_gate.takeover_ms(cluster.resource()))
    assert not cluster.setup("--yes").json()["changed"], "an existing clone has got a default"


@only_long
def test_a_pair_without_a_working_witness_is_created_only_on_request(cluster):
    cluster.reply = WitnessReply(0, error=UNREACHABLE)
    assert UNREACHABLE in refusal(cluster)
    text = notes(cluster.setup("--yes", "witness="))
    assert not chosen(cluster)
    assert not cluster.setup("--yes").json()["changed"], "an existing plain pair stays as it is"
    cluster.reply = UNUSED
    follow_advice(cluster, text)
    assert chosen(cluster) == BOTH


@only_long
@pytest.mark.parametrize("words", [["--dry-run"], ["takeover_ms="], ["--allow-restart", "etcd_port=2379"]])
def test_no_other_argument_permits_a_plain_pair(cluster, words):
    cluster.witness_file.unlink()
    refusal(cluster, *words)


@only_long
@pytest.mark.parametrize("fault", ["missing", "empty", "readable", "another cluster's"])
def test_an_unusable_witness_file_is_refused(cluster, fault, monkeypatch):
    if fault == "missing":
        cluster.witness_file.unlink()
    elif fault == "empty":
        cluster.witness_file.write_text("")
    elif fault == "readable":
        cluster.witness_file.chmod(0o644)
    else:
        cluster.reply = WitnessReply(0, pack_record(Record("theirs")))
        monkeypatch.setattr(witness, "_stays_unchanged", lambda *_: False)
    assert ("does not exist" in refusal(cluster)) == (fault == "missing")


@only_long
@pytest.mark.parametrize("is_copy", [False, True])
def test_another_clones_witness_file_is_refused_although_its_record_is_still_empty(cluster, tmp_path, is_copy):
    write_witness_file(copy := tmp_path / "copy")
    cluster.setup("--yes", "takeover_ms=", *[f"witness={copy}"] * is_copy)
    assert "the witness file of food" in refusal(cluster, "--id=kv", "port=10002")


@only_long
def test_a_second_clone_gets_a_gate_only_on_request(cluster):
    cluster.setup("--yes", "witness=")
    text = notes(cluster.setup("--yes", "--id=kv", "port=10002"))
    assert chosen(cluster, "kv") == {"witness"} and "failover of food" in text
    follow_advice(cluster, text)
    assert chosen(cluster, "kv") == BOTH


@only_long
def test_a_new_clone_gets_the_witness_of_a_cluster_that_no_longer_runs(cluster, monkeypatch):
    cluster.reply = WitnessReply(0, pack_record(Record("theirs")))
    monkeypatch.setattr(witness, "WRITE_SEEN_MS", 0)
    cluster.setup("--yes")
    assert chosen(cluster) == BOTH


@only_long
def test_a_witness_from_another_setting_must_answer_too(cluster):
    argument = f"args=--witness {cluster.witness_file}"
    cluster.reply = WitnessReply(0, error=UNREACHABLE)
    cluster.setup("--yes", argument, code=UNAVAILABLE)
    cluster.reply = UNUSED
    cluster.setup("--yes", argument)
    assert chosen(cluster) == {"takeover_ms"}


@only_long
def test_a_quorum_device_without_the_heuristic_leaves_out_only_the_takeover(cluster):
    cluster.quorum = {"device.model": "net"}
    text = notes(cluster.setup("--yes"))
    assert chosen(cluster) == {"witness"} and "this command again" not in text
    cluster.quorum |= {f"device.heuristics.{key}": value for key, value in re.findall(r"`(\w+): ([^`]+)`", text)}
    follow_advice(cluster, text)
    assert chosen(cluster) == BOTH


@only_long
def test_an_obstacle_to_the_gate_leaves_out_only_the_takeover(cluster):
    level = f'<fencing-level id="own" target-pattern="n." index="1" devices="{initial_files.FENCE_DEVICE}"/>'
    cluster.sh(f"cibadmin --create --scope configuration --xml-text '<fencing-topology>{level}</fencing-topology>'")
    assert "through a pattern" in notes(cluster.setup("--yes"))
    assert chosen(cluster) == {"witness"}


@only_long
@pytest.mark.parametrize("words, expected", [([], {"witness"}), (["--allow-restart"], BOTH)])
def test_a_gate_that_would_move_another_resource_needs_consent(cluster, monkeypatch, words, expected):
    monkeypatch.setattr(
        scheduler, "stops_of_change", lambda _, after: {"db": ["n1"]} if fence_gate.gates(after) else {}
    )
    cluster.setup("--yes", *words)
    assert chosen(cluster) == expected


@only_long
def test_a_refusal_that_a_witness_would_have_prevented_says_why_there_is_none(cluster):
    cluster.sh(f"crm_resource --resource {initial_files.FENCE_DEVICE} --set-parameter method --parameter-value cycle")
    cluster.reply = WitnessReply(0, error=UNREACHABLE)
    assert UNREACHABLE in cluster.setup("--yes", code=REFUSED).err


@only_long
def test_an_existing_clone_that_gets_a_witness_is_only_advised_of_the_takeover(cluster):
    cluster.setup("--yes", "witness=")
    text = notes(cluster.setup("--yes", f"witness={cluster.witness_file}"))
    assert chosen(cluster) == {"witness"}
    follow_advice(cluster, text)
    assert chosen(cluster) == BOTH


@pytest.mark.parametrize(
    "given, ineffective, code, expected",
    [
        ("", "witness", OUTCOME_UNKNOWN, BOTH),
        pytest.param("", "takeover_ms", 0, {"witness"}, marks=only_long),
        pytest.param("witness", "witness", OUTCOME_UNKNOWN, BOTH, marks=only_long),
        pytest.param("takeover_ms", "takeover_ms", OUTCOME_UNKNOWN, BOTH, marks=only_long),
        pytest.param("takeover_ms", "witness", OUTCOME_UNKNOWN, BOTH, marks=only_long),
    ],
)
def test_only_the_default_takeover_is_withdrawn_if_it_does_not_work(
    cluster, monkeypatch, given, ineffective, code, expected
):
    def wait_and_report(*arguments):
        if ineffective in chosen(cluster):
            raise Ineffective("n2 disagrees", ineffective)
        return report(*arguments)

    report, values = command._wait_and_report, {"witness": cluster.witness_file, "takeover_ms": 1000}
    monkeypatch.setattr(command, "_wait_and_report", wait_and_report)
    result = cluster.setup("--yes", *([f"{given}={values[given]}"] if given else []), code=code)
    assert chosen(cluster) == expected and (GATE in cluster.path.read_text()) == (expected == BOTH)
    assert "n2 disagrees" in (result.json()["error"] if code else notes(result))
    if (given, ineffective) == ("", "witness"):
        cluster.setup("--yes", *re.search("`foodctl setup (.*)`", result.json()["error"])[1].split())
        assert not chosen(cluster) and GATE not in cluster.path.read_text()


def test_the_help_omits_the_options_that_only_setup_refuses():
    def options_of(name):
        return {*re.findall(r"(?m)^  (--[\w-]+)", Foodctl()(name, "--help").out)}

    assert options_of("status") - options_of("setup") >= {"--endpoints", "--key-file"}
