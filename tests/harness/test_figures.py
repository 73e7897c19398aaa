"""Tests the tables that tests/bench/figures renders from raw results, and its handling of a failed part."""

import json
import runpy
from xml.etree import ElementTree

import pytest
from bench import large, parts, tables
from bench.maintenance import MaintainedFood
from bench.systems import ROOT, BenchError
from support.marks import only_long

MACHINE = {"processors": 2, "processor": "Some CPU", "memory_gib": 23.5, "fsync_ms": 0.16}
PAGE = "deploy/handbook/reference/figures.md"
IMAGES = "deploy/handbook/images"


def gaps(nodes):
    return {
        "plan": {"nodes": nodes, "token_ms": 500},
        "food_ms": {"kill": [659], "move": [300, 190, 250], "stop": [1770], "power_off": [2250]},
        "pacemaker_ms": {"kill": [321], "move": [100, 140, 125], "power_off": [2400]},
        "acknowledged": 78912,
        "picture": f"<svg>{nodes}</svg>",
    }


def rates():
    """Return throughput rows whose ratio of medians is 1.5, while the median of the rounds' ratios is 2."""
    speeds = {"food": (100, 300, 150), "gateway-grpc": (25, 50, 200), "plaintext": (1500,) * 3}
    rows = [
        {
            "round": number,
            "system": system,
            "kind": "writes",
            "clients": 64,
            "per_second": rate,
            "p99_ms": 6.25 + number,
        }
        for system, found in (speeds | {"etcd-grpc": (50, 100, 400)}).items()
        for number, rate in enumerate(found)
    ]
    return {"plan": {"rounds": 3, "seconds": 2.0, "clients": [64], "kinds": ["writes"]}, "rows": rows}


def costs():
    samples = {"food": dict.fromkeys(tables.STEPS, (900, 300, 330)), "etcd": dict.fromkeys(tables.STEPS, (1.5,))}
    return {"plan": {"keys": 100_000, "prefix_watches": 1_000, "key_watches": 10_000, "rounds": 3}, "samples": samples}


def pauses(*events):
    samples = {"move": [140, 150, 190], "kill": [260], "power_off": [8300, 9200, 9400, 10300]}
    return {
        "plan": {"checkout": "/here"},
        "food_ms": {event: samples[event] for event in events},
        "untuned_ms": {event: [110] for event in events if event != "power_off"},
        "pacemaker_ms": {event: [samples[event][0] - 50] for event in events},
        "doctor_s": [8.6, 9.6],
        "acknowledged": 1000,
    }


EVERY_PAUSE = pauses(*tables.RECOMMENDED_EVENTS)
ETCD = {"etcd_ms": {"move": [20], "kill": [1200], "power_off": [1500]}}
FOUND = (gaps(3), gaps(2), rates(), costs(), EVERY_PAUSE, pauses("power_off"), EVERY_PAUSE, ETCD)
RESULTS = {
    part: {"short": False, "machine": MACHINE, "software": "food 1" if part in parts.IN_LAB else "food 2", **found}
    for part, found in zip(parts.PARTS, FOUND, strict=True)
}


def empty(page):
    return "".join(f"prose\n<!-- figures: {name} -->\n{tables.END}\n" for name in tables.PAGES[page])


def test_write_gaps_are_compared_with_pacemaker_and_their_goal():
    assert tables.block("three-nodes", RESULTS).splitlines()[2:6] == [
        "| `move`: an operator moves the primary | 3 | 250 (190 to 300) | 125 (100 to 140) | 2.0 |"
        " Pacemaker + 200: met |",
        "| `kill`: the primary's daemon is killed | 1 | 659 | 321 | 2.1 | Pacemaker + 200: missed |",
        "| `stop`: the primary's daemon hangs | 1 | 1,770 |  |  | 2,500: met |",
        "| `power_off`: the primary's node loses power | 1 | 2,250 | 2,400 | 0.94 | Pacemaker + 1,500: met |",
    ]
    assert "goal" not in tables.block("two-nodes", RESULTS)


def test_recommended_setups_are_compared_with_pacemaker_etcd_and_the_doctor():
    rows = tables.block("recommended", RESULTS).splitlines()
    assert rows[2] == "| an operator moves the primary: two nodes | 3 | 150 (140 to 190) | 110 | 90 | 20 |  |"
    assert rows[6].endswith("loses power: two nodes | 4 | 9,300 (8,300 to 10,300) |  | 8,250 | 1,500 | 9,100 |")
    assert "loses power: two nodes | 9.3 s | 8.2 s | 1.5 s |" in tables.block("headline", RESULTS)
    assert "| kill: /here | 260 | 110 |" in tables.comparison([EVERY_PAUSE])


def test_a_recommended_setup_without_a_result_or_an_estimate_shows_no_figure():
    only = {"recommended-two-nodes": RESULTS["recommended-two-nodes"] | {"doctor_s": [8.6, None]}}
    text = tables.block("recommended", only)
    assert "| 8,250 |  |  |" in text and "--only recommended-etcd" in text and "three nodes" not in text


def test_every_event_that_is_measured_has_a_row_and_a_median_that_occurred():
    assert {*parts.THREE_NODES, *parts.TWO_NODES} == set(tables.EVENTS)
    assert set(parts.THREE_NODES) == set(tables.GOALS_MS)
    assert all(events.count(event) % 2 for events in (parts.THREE_NODES, parts.TWO_NODES) for event in events)


def test_ratios_to_etcd_are_taken_within_each_round():
    row = "| writes, 64 clients | 100 (7.2 ms) | **2.0** · 150 (7.2 ms) |"
    row += " **0.50** · 50 (7.2 ms) | **15** · 1,500 (7.2 ms) |"
    assert tables.block("small", RESULTS).splitlines()[2] == row
    texts = {element.text for element in ElementTree.fromstring(tables.small_picture(RESULTS["small"])).iter()}
    assert {"2.00", "0.50", "15.00", "etcd", "64 clients"} <= texts


def test_results_of_different_machines_say_so():
    assert tables.machine({part: RESULTS[part] for part in parts.PARTS[:4]}).splitlines() == [
        "- **Hardware**: 2 cores (Some CPU), 24 GiB of memory, and a disk that syncs 4 KiB in 0.16 ms.",
        "- **Software** for `three-nodes`, `two-nodes`: food 1.",
        "- **Software** for `small`, `large`: food 2.",
    ]
    mixed = RESULTS | {"large": RESULTS["large"] | {"machine": MACHINE | {"processors": 8}}}
    assert "- **Hardware** for `large`: 8 cores" in tables.machine(mixed)


@pytest.mark.parametrize(
    ("value", "text"), [(0.0312, "0.031"), (0.162, "0.16"), (0.998, "1.0"), (9.97, "10"), (12345.6, "12,346")]
)
def test_numbers(value, text):
    assert tables.number(value) == text


@pytest.mark.parametrize("page", tables.PAGES)
def test_only_what_is_between_the_markers_is_replaced(page):
    text = tables.filled(page, empty(page), RESULTS)
    assert text.count("prose\n") == len(tables.PAGES[page])
    assert tables.filled(page, text, RESULTS) == text
    assert tables.filled(page, text, {}) == tables.filled(page, empty(page), {})


@pytest.mark.parametrize(
    "text",
    ["", empty(PAGE) * 2, empty(PAGE).replace(tables.END, "", 1)],
    ids=["no marker", "twice", "no end: the prose up to the next end would be lost"],
)
def test_wrong_markers_are_refused(text):
    with pytest.raises(BenchError, match="needs one line <!-- figures: machine -->"):
        tables.filled(PAGE, text, RESULTS)


@pytest.mark.parametrize("part", [part for part in parts.PARTS if (ROOT / f"tests/bench/results/{part}.json").exists()])
def test_the_pages_show_the_saved_results(part):
    """If this fails, run tests/bench/figures --write."""
    saved = {one: ROOT / f"tests/bench/results/{one}.json" for one in parts.PARTS}
    results = {one: json.loads(file.read_text()) for one, file in saved.items() if file.exists()}
    assert not results[part]["short"]
    assert tables.block("recommended" if part in parts.RECOMMENDED else part, results) in (ROOT / PAGE).read_text()
    assert tables.block("headline", results) in (ROOT / "README.md").read_text()


def test_the_picture_shows_the_saved_results():
    """If this fails, run tests/bench/figures --write."""
    saved = ROOT / "tests/bench/results"
    result = json.loads((saved / "small.json").read_text())
    assert (ROOT / IMAGES / "throughput.svg").read_text() == tables.small_picture(result)


# --- The command ---


@pytest.fixture
def command():
    """Provide the globals of the script, which cannot be imported by name."""
    return runpy.run_path(str(ROOT / "tests/bench/figures"))["main"].__globals__


@pytest.fixture
def run(command, tmp_path):
    """Provide a function that runs the command with fake parts, and returns the exit code and the parts that ran."""
    for page in tables.PAGES:
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / page).write_text(empty(page))

    def run(*words, failing=""):
        ran = []

        def run_part(part, short, etcd, directory):
            ran.append(part)
            if part == failing:
                raise BenchError("no leader")
            (directory / parts.RESULT).write_text(json.dumps(RESULTS[part]))

        command.update(run_part=run_part, prepare=lambda *_: None, busy_cores=lambda: 1.5, SCRATCH=tmp_path)
        return command["main"](["--into", str(tmp_path), *words]), ran

    return run


@only_long
def test_a_part_that_fails_loses_no_other_and_can_be_repeated(run, tmp_path, capsys):
    assert run(failing="two-nodes") == (1, list(parts.PARTS))
    said = capsys.readouterr()
    assert "two-nodes FAILED: no leader" in said.err and "no figures for it. Repeat it: --only two-nodes" in said.err
    assert "BUSY MACHINE: other programs used 1.5 cores" in said.out
    page = (tmp_path / PAGE).read_text()
    assert "Not measured: run `tests/bench/figures --only two-nodes`" in page and tables.block("large", RESULTS) in page
    assert run("--write") == (1, [])

    assert run("--only", "two-nodes") == (0, ["two-nodes"])
    assert (tmp_path / IMAGES / "demo.svg").read_text() == "<svg>3</svg>"
    for page in tables.PAGES:
        assert (tmp_path / page).read_text() == tables.filled(page, empty(page), RESULTS)
    assert run("--write") == (0, [])


@only_long
def test_a_failed_repetition_keeps_the_earlier_result_and_says_so(run, tmp_path, capsys):
    assert run("--only", "small") == (0, ["small"])
    assert run("--only", "small", failing="small") == (1, ["small"])
    assert "the figures of an EARLIER run" in capsys.readouterr().err
    assert tables.block("small", RESULTS) in (tmp_path / PAGE).read_text()


@only_long
def test_a_short_run_never_writes_into_the_checkout(run):
    with pytest.raises(SystemExit):
        run("--short", "--into", str(ROOT))


@only_long
def test_food_goes_through_every_step_that_the_table_has(tmp_path, monkeypatch):
    monkeypatch.setattr(large, "SETTLE_S", 0.1)
    found = dict(large.steps(MaintainedFood, large.Plan(1_000, 20, 100, 1), tmp_path))
    assert found.keys() == tables.STEPS.keys()
    assert all(figure > 0 for figure in found.values())
