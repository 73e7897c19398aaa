"""Tests the tables and plots that tests/bench/figures renders from raw results, and its handling of a failed part."""

import json
import re
import runpy
from pathlib import Path
from xml.etree import ElementTree

import pytest
from bench import large, parts, patroni, setups, stalls, tables, traces
from bench.maintenance import MaintainedFood
from bench.systems import ROOT, BenchError
from support.marks import only_long

MACHINE = {"processors": 2, "processor": "Some CPU", "memory_gib": 23.5, "fsync_ms": 0.16}
PAGE = "deploy/handbook/reference/figures.md"
IMAGES = "deploy/handbook/images"


def rates():
    """Return throughput rows whose ratio of medians is 1.5, while the median of the rounds' ratios is 2."""
    speeds = {"food": (100, 300, 150), "gateway-grpc": (25, 50, 200), "plaintext": (1500,) * 3}
    speeds |= {"food-pair": (150, 300, 1200), "gateway-pair": (40, 80, 320)}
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


def ordinary_disk():
    """Return rates with a stage of one client, whose median latency is 38 ms for two nodes and 30 ms for etcd."""
    found = rates()
    lone = [row | {"clients": 1, "p50_ms": 3_000 / row["per_second"]} for row in found["rows"]]
    return found | {"sync_ms": 5, "rows": found["rows"] + lone, "latency": latencies()}


def latencies():
    """Return latencies of three nodes whose ratio of medians is 0.3, while the median of the rounds' ratios is 0.2."""
    rounds_ms = {"etcd-grpc": [5, 10, 20], "gateway-grpc": [1, 3, 4], "gateway-pair": [10, 20, 40]}
    return {"samples": 100, "writers": 8, "medians_ms": {"lease renewal": rounds_ms}}


def costs():
    samples = {"food": dict.fromkeys(tables.STEPS, (900, 300, 330)), "etcd": dict.fromkeys(tables.STEPS, (1.5,))}
    return {"plan": {"keys": 100_000, "prefix_watches": 1_000, "key_watches": 10_000, "rounds": 3}, "samples": samples}


def trace(gap_s, lost_at=500.0):
    """Return the trace of a client that writes 100 times a second, except during the gap."""
    times = [lost_at - number / 100 for number in range(300)]
    times += [lost_at + gap_s + number / 100 for number in range(2_000)]
    return traces.trace(times, traces.longest_gap(times, lost_at), lost_at + traces.WATCH_S)


def pauses(setup):
    has_takeover = setups.TAKEOVER in setup.options
    power_off = [1500, 1700, 1900] if has_takeover else [8300, 9300, 10300]
    others = {} if setup.has_quorum_device else {"move": [140, 150, 190], "kill": [260], "restart": [180]}
    return {
        "options": list(setup.options),
        "food_ms": {"power_off": power_off, **others},
        "doctor_s": [1.3, 1.3] if has_takeover else [8.6, 9.6],
        "acknowledged": 1000,
        "trace": trace(power_off[1] / 1000),
    }


def full_size(**failed):
    sample = {"lost_leases": 0, "watches_s": 3.04, "silent_watches": 0, "other_gap_s": 0.5, "own_gap_s": 0.52}
    return {"samples": [sample | {"own_gap_s": None} | failed] + [sample] * (len(tables.FULL_SIZE_EVENTS) - 1)}


def tls_rates():
    names = {"etcd-grpc": "etcd-tls", "gateway-grpc": "gateway-tls", "food": "etcd-tls-http-port"}
    found = rates()
    return found | {"rows": [row | {"system": names[row["system"]]} for row in found["rows"] if row["system"] in names]}


def kubernetes_costs():
    food = [{key: {"daemon": seconds, "gateway": 1} for key in ("idle", "creates")} for seconds in (1, 5, 2)]
    etcd = [{key: {"etcd": seconds} for key in ("idle", "creates")} for seconds in (1, 2, 6)]
    plan = {"idle": 30, "objects": 3_000, "clients": 8, "rounds": 3}
    return {"plan": plan, "kubernetes": "v1.34.0", "processor_s": {"food": food, "etcd": etcd}}


FOUND = {
    "tls": tls_rates(),
    "idle": {
        "plan": {"seconds": 60},
        "options": ["etcd_port=2379"],
        "percent": {"pacemaker": [0.8, 1.0], "with_food": [4.0, 6.0], "etcd": [1.0, 1.0, 2.5]},
    },
    "kubernetes": kubernetes_costs(),
    "small": rates(),
    tables.ORDINARY_DISK: ordinary_disk(),
    "limping": {
        "plan": {"seconds": 20.0, "sync_ms": 200, "loss_percent": 20},
        "food": {key: {"per_second": 4.5, "pause_ms": 1200} for key in tables.LIMPING_FAULTS},
        "etcd": {key: {"per_second": 97.2, "pause_ms": 30} for key in tables.LIMPING_FAULTS},
    },
    "large": costs(),
    setups.FULL_SIZE: full_size(lost_leases=6_647, watches_s=32, silent_watches=600),
    setups.ETCD_FULL_SIZE: full_size(),
    **{part: pauses(setup) for part, setup in setups.PAUSES.items()},
    setups.ETCD_PAUSES: {
        "etcd_ms": {"move": [20], "kill": [1200], "restart": [60], "power_off": [1300]},
        "trace": trace(1.3),
    },
    **{part: {"options": one.options, "pause_ms": [15_200], "committed": 9} for part, one in setups.PATRONI.items()},
    setups.ETCD_PATRONI: {"pause_ms": [34_400, 34_600, 36_000], "committed": 9},
}
SOFTWARE = "food 2.0 with Python 3; etcd 3.5.9"
RESULTS = {part: {"short": False, "machine": MACHINE, "software": SOFTWARE, **FOUND[part]} for part in parts.PARTS}


def only(*names):
    return {name: RESULTS[name] for name in names}


def svg_texts(picture):
    return [element.text for element in ElementTree.fromstring(picture).iter()]


def empty(page):
    return "".join(f"prose\n<!-- figures: {name} -->\n{tables.END}\n" for name in tables.PAGES[page])


def test_recommended_setups_are_compared_with_etcd_and_the_doctor():
    rows = tables.block("recommended", RESULTS).splitlines()
    assert rows[3].startswith("| food 2.0, three nodes | takeover | 3 / 1 / 3 / 1 | 1,700 (1,500 to 1,900)")
    assert rows[3].endswith("| 1,300 |")
    assert rows[4].endswith(
        "no takeover | 3 / 1 / 3 / 1 | 9,300 (8,300 to 10,300) | 260 | 150 (140 to 190) | 180 | 9,100 |"
    )
    assert (
        rows[7] == "| etcd 3.5.9, three members | defaults | 1 / 1 / 1 / 1 | 1,300 | 1,200 | 20 | 60 | only for food |"
    )
    assert [row for row in rows if "|  |" in row] == []


def test_a_recommended_setup_without_a_result_or_an_estimate_shows_no_figure():
    pair = {"recommended-two-nodes": RESULTS["recommended-two-nodes"] | {"doctor_s": [8.6, None]}}
    text = tables.block("recommended", pair)
    assert "| 180 | not measured |" in text and "--only recommended-etcd" in text and "three nodes" not in text


def test_a_failover_at_full_size_shows_lost_leases_and_silent_watches_beside_etcd():
    assert tables.block("full-size", RESULTS).splitlines()[2:4] == [
        "| the primary's node loses power | food 2.0 | 6,647 | 600 still silent after 32 s | 0.50 s | it is off |",
        "| the primary's node loses power | etcd 3.5.9 | 0 | 3.0 s | 0.50 s | it is off |",
    ]


def headline(results):
    return " ".join(tables.block("headline", results).split())


def test_the_readme_has_one_table_with_the_default_setup_beside_etcd():
    assert [line for line in tables.block("headline", RESULTS).splitlines() if line.startswith("| ")] == [
        "| Median | food, two nodes | etcd, three members |",
        "| Pause in writes when a node loses power | 1,700 ms | 1,300 ms |",
        "| Pause in writes when the daemon is killed | 260 ms | 1,200 ms |",
        "| Pause in writes in a planned move | 150 ms | 20 ms |",
        "| Pause in writes in a rolling restart | 180 ms | 60 ms |",
        "| Latency of a write, with one writer | 38 ms | 30 ms |",
        "| Latency of a lease renewal, beside 8 writers | 20 ms | 10 ms |",
    ]


def test_each_of_the_readmes_figures_is_also_on_the_page():
    def numbers(text):
        return {*re.findall(r"\d+(?:[.,]\d+)*", text)}

    performance = (ROOT / "README.md").read_text().partition("## Performance")[2].partition("\n## ")[0]
    assert set() < numbers(performance) <= numbers((ROOT / PAGE).read_text())
    assert numbers(headline(RESULTS)) <= numbers(tables.filled(PAGE, (ROOT / PAGE).read_text(), RESULTS))


def test_the_readme_names_each_version():
    old = {"large": RESULTS["large"] | {"software": "food 1.0; etcd 3.5.9"}}
    assert "Measured with food 2.0 and etcd 3.5.9 on 2 cores" in headline(RESULTS)
    assert "Measured with food 2.0 and food 1.0 and etcd 3.5.9 on 2 cores" in headline(RESULTS | old)


def test_the_readme_calls_food_slower_only_where_it_is():
    small = "small requests, which take up to 2.0 times as long"
    bulk = "bulk work such as a backup or a restore of 100,000 keys, which takes up to 220 times as long"
    assert f"food is slower than etcd at {small}, and at {bulk}." in headline(RESULTS)

    samples = RESULTS["large"]["samples"]
    fast = {"large": RESULTS["large"] | {"samples": {"food": samples["etcd"], "etcd": samples["food"]}}}
    assert f"food is slower than etcd at {small}." in headline(RESULTS | fast)

    rows = [row | {"per_second": 1} if row["system"] == tables.PEER else row for row in RESULTS["small"]["rows"]]
    fast["small"] = RESULTS["small"] | {"rows": rows}
    assert f"food is slower than etcd at {small}." in headline(RESULTS | fast)  # a lease renewal on an ordinary disk

    fast[tables.ORDINARY_DISK] = RESULTS[tables.ORDINARY_DISK] | {"latency": None}
    assert "slower" not in headline(RESULTS | fast)


@pytest.mark.parametrize("count", range(1, len(tables.README_PARTS) + 1))
def test_the_readme_shows_only_what_an_interrupted_run_has_measured(count):
    results = only(*tables.README_PARTS[:count], "recommended-three-nodes")
    text = headline(results)
    assert ("Pause in writes" in text) == (tables.DEFAULT_PAUSES in results)
    assert ("Latency" in text) == (tables.ORDINARY_DISK in results)
    assert ("small requests" in text) == ("small" in results or tables.ORDINARY_DISK in results)
    assert ("backup" in text) == ("large" in results)
    assert [part for part in tables.README_PARTS if f"--only {part}" in text] == list(tables.README_PARTS[count:])


def test_the_readme_asks_for_a_new_run_if_a_result_lacks_the_latencies_beside_writers():
    old = {name: value for name, value in RESULTS[tables.ORDINARY_DISK].items() if name != "latency"}
    text = headline(RESULTS | {tables.ORDINARY_DISK: old})
    assert "Latency of a write" in text and "lease renewal" not in text
    assert text.endswith("Not measured: run `tests/bench/figures --only ordinary-disk`.")


def test_the_plot_of_a_power_loss_has_the_medians_of_the_table():
    texts = svg_texts(tables.pictures(RESULTS)[tables.POWER_LOSS_PICTURE])
    for name, pause in {
        "food 2.0, two nodes and a witness, with the takeover": "1.7 s",
        "food 2.0, two nodes, without the takeover": "9.3 s",
        "etcd 3.5.9, three members": "1.3 s",
    }.items():
        assert next(text for text in texts[texts.index(name) :] if text and text.endswith(" s")) == pause
    assert parts.POWER_LOSSES % 2 and parts.SCATTERED_FAULTS % 2
    assert traces.median([trace(3), trace(1), trace(2)])["gap_ms"] == 2_000


def test_a_trace_covers_the_time_around_its_gap_and_has_no_dip_at_its_ends():
    found = trace(2.1)
    assert len(found["before"]) * traces.STEP_S == traces.BEFORE_S
    assert 0 <= traces.WATCH_S - 2.1 - len(found["after"]) * traces.STEP_S < traces.STEP_S
    assert all(96 <= rate <= 104 for rate in found["before"] + found["after"])


def test_patroni_gets_the_guides_configuration_which_sets_no_timeouts():
    text = patroni.configuration("n2", "192.0.2.2", Path("/postgresql/bin"), etcd3="ETCD")
    assert {"name: n2", "etcd3: ETCD", "  bin_dir: /postgresql/bin", "    synchronous_mode: true"} <= {
        *text.split("\n")
    }
    assert "192.0.2.2:8008" in text and "password: SECRET" in text
    assert not any(f"{name}:" in text for name in ("ttl", "loop_wait", "retry_timeout"))


def test_ratios_to_etcd_are_taken_within_each_round():
    row = "| writes, 64 clients | 100 (7.2 ms) | **2.0** · 150 (7.2 ms) |"
    row += " **0.50** · 50 (7.2 ms) | **15** · 1,500 (7.2 ms) |"
    assert tables.block("small", RESULTS).splitlines()[2] == row
    texts = set(svg_texts(tables.pictures(RESULTS)["throughput.svg"]))
    assert {"2.00", "0.50", "15.00", "etcd", "64 clients"} <= texts


def test_requests_with_tls_are_compared_with_the_etcd_that_has_tls():
    row = "| writes, 64 clients | 100 (7.2 ms) | **0.50** · 50 (7.2 ms) | **2.0** · 150 (7.2 ms) |"
    assert tables.block("tls", RESULTS).splitlines()[2] == row


def test_latency_beside_writers_is_compared_with_etcd_within_each_round():
    row = "| lease renewal | 10 ms | **0.20** · 3.0 ms | **2.0** · 20 ms |"
    assert row in tables.block(tables.ORDINARY_DISK, RESULTS).splitlines()


def test_the_page_has_the_readmes_latencies_and_their_ratio():
    latency = latencies()
    latency["medians_ms"]["lease renewal"]["gateway-pair"] = [25, 30, 100]  # the ratio of the medians is only 3
    results = {tables.ORDINARY_DISK: RESULTS[tables.ORDINARY_DISK] | {"latency": latency}}
    page = tables.block(tables.ORDINARY_DISK, results)
    assert "| write, with one writer | 30 ms | 60 ms | 38 ms |" in page
    assert "**5.0** · 30 ms" in page and "up to 5.0 times" in headline(results)


def test_each_fault_of_a_disk_or_link_is_shown_beside_etcd():
    row = "| the primary's or leader's syncs take 200 ms | 4.5 (1,200 ms) | 97 (30 ms) |"
    assert row in tables.block("limping", RESULTS).splitlines()


def test_the_idle_cost_of_food_is_what_it_adds_to_pacemaker():
    assert tables.block("idle", RESULTS).splitlines()[2:5] == [
        "| Pacemaker and Corosync alone | 0.90 |",
        "| what food 2.0 adds to them | 4.1 |",
        "| a member of etcd 3.5.9 | 1.5 |",
    ]


def test_the_cost_under_kubernetes_counts_both_processes_and_is_compared_within_each_round():
    assert "| 30 s of an idle control plane | 3.0 s | 2.0 s | **2.0** |" in tables.block("kubernetes", RESULTS)


def test_results_of_different_machines_say_so():
    old = {"patroni-takeover": RESULTS["patroni-takeover"] | {"software": "food 1.0; Pacemaker 2"}}
    assert tables.machine(old | only("small", "large")).splitlines() == [
        "- **Hardware**: 2 cores (Some CPU), 24 GiB of memory, and a disk that syncs 4 KiB in 0.16 ms.",
        "- food 1.0 for failovers of Patroni.",
        "- Pacemaker 2.",
        "- food 2.0 with Python 3 for small requests, large requests.",
        "- etcd 3.5.9.",
    ]
    mixed = RESULTS | {"large": RESULTS["large"] | {"machine": MACHINE | {"processors": 8}}}
    assert "- **Hardware** for large requests: 8 cores" in tables.machine(mixed)
    assert "- food 1.0 for some failovers of Patroni." in tables.machine(RESULTS | old)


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


def test_the_pages_and_plots_show_the_saved_results():
    """If this fails, run deploy/dev/generate."""
    saved = {one: ROOT / f"tests/bench/results/{one}.json" for one in parts.PARTS}
    results = {one: json.loads(file.read_text()) for one, file in saved.items() if file.exists()}
    assert results and not any(result["short"] for result in results.values())
    for page in tables.PAGES:
        text = (ROOT / page).read_text()
        assert text == tables.filled(page, text, results)
    for name, picture in tables.pictures(results).items():
        assert (ROOT / IMAGES / name).read_text() == picture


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
    assert run(failing="small") == (1, list(parts.PARTS))
    said = capsys.readouterr()
    assert "small FAILED: no leader" in said.err and "no figures for it. Repeat it: --only small" in said.err
    assert "BUSY MACHINE: other programs used 1.5 cores" in said.out
    page = (tmp_path / PAGE).read_text()
    assert "Not measured: run `tests/bench/figures --only small`" in page and tables.block("large", RESULTS) in page
    assert run("--write") == (1, [])

    assert run("--only", "small") == (0, ["small"])
    for page in tables.PAGES:
        assert (tmp_path / page).read_text() == tables.filled(page, empty(page), RESULTS)
    assert run("--write") == (0, [])


@only_long
def test_one_selection_measures_all_that_the_readme_shows(run, tmp_path):
    assert run("--only", "readme") == (0, list(tables.README_PARTS))
    assert tables.block("headline", RESULTS) in (tmp_path / "README.md").read_text()
    assert (tmp_path / IMAGES / tables.POWER_LOSS_PICTURE).exists()


@only_long
def test_a_failed_repetition_keeps_the_earlier_result_and_says_so(run, tmp_path, capsys):
    assert run("--only", "small") == (0, ["small"])
    assert run("--only", "small", failing="small") == (1, ["small"])
    assert "the figures of an EARLIER run" in capsys.readouterr().err
    assert tables.block("small", RESULTS) in (tmp_path / PAGE).read_text()


def test_a_comparison_measures_both_checkouts_in_turns(command, tmp_path, capsys):
    other, ran = tmp_path / "other", []
    (other / "deploy").mkdir(parents=True)
    (other / "deploy/install").touch()

    def run_part(part, short, etcd, directory, checkout, keys):
        ran.append((part, checkout, keys))
        samples = [("pause, ms", 100 * len(ran)), ("elections", 0)]
        (directory / parts.RESULT).write_text(json.dumps({"samples": samples}))

    command.update(run_part=run_part, prepare=lambda *_: None, SCRATCH=tmp_path)
    assert command["main"](["--compare", str(other), "--only", "stalls", "--keys", "7"]) == 0
    assert ran == [("stalls", checkout, 7) for checkout in (ROOT, other, other, ROOT, ROOT, other)]
    assert capsys.readouterr().out.splitlines()[-3:-1] == [
        "| pause, ms | 400 (100 to 500) | 300 (200 to 600) | 1.33 |",
        "| elections | 0 (0 to 0) | 0 (0 to 0) |  |",
    ]
    with pytest.raises(SystemExit):
        command["main"](["--only", "stalls"])


@only_long
def test_every_stall_is_measured(tmp_path, monkeypatch):
    monkeypatch.setattr(large, "SETTLE_S", 0.1)
    found = dict(stalls.measure(1_000, tmp_path))
    assert all(found[f"{label}: pause of a writer, ms"] > 0 for label in stalls.CASES)
    assert any(found[f"{label}: longest loop iteration, ms"] > 0 for label in stalls.CASES)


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
