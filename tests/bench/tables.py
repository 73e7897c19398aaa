"""Renders the raw results of tests/bench/figures as the pages' tables and plots. Does no I/O."""

from __future__ import annotations

import re
import statistics
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from bench import setups
from bench.systems import BenchError
from bench.throughput import format_clients
from lab import plot

Result = Mapping[str, Any]
Results = Mapping[str, Result]  # by part; one that was not measured is missing
Samples = Mapping[str, Sequence[float]]  # by the label of their figure

ORDINARY_DISK = "ordinary-disk"
PAGES = {
    "deploy/handbook/reference/figures.md": (
        "machine",
        "recommended",
        "full-size",
        "patroni",
        "small",
        "tls",
        ORDINARY_DISK,
        "limping",
        "large",
        "idle",
        "kubernetes",
    ),
    "README.md": ("headline",),
}
END = "<!-- end of figures -->"
PAGE_WIDTH = 120

DEFAULT_PAUSES = "recommended-witness-takeover"
# In the order in which they are measured: the most important first, in case the run is cut short.
README_PARTS = (setups.ETCD_PAUSES, DEFAULT_PAUSES, ORDINARY_DISK, "small", "large")
PAUSE_COLUMNS = {
    "power_off": "Node loses power",
    "kill": "Daemon is killed",
    "move": "Planned move",
    "restart": "Rolling restart",
}
FAULT_ROWS = {
    "power_off": "the primary's node loses power",
    "backup_off": "a backup node loses power",
    "kill": "the primary's daemon is killed",
    "backup_kill": "a backup node's daemon is killed",
}
FULL_SIZE_EVENTS = {  # by kind and role, in the order in which they occur
    ("power_off", "primary"): FAULT_ROWS["power_off"],
    ("power_off", "backup"): FAULT_ROWS["backup_off"],
    ("kill", "primary"): FAULT_ROWS["kill"],
    ("kill", "backup"): FAULT_ROWS["backup_kill"],
    ("move", "primary"): "a planned move",
    ("move_back", "primary"): "a move back",
}
README_EVENTS = {
    "power_off": "when a node loses power",
    "kill": "when the daemon is killed",
    "move": "in a planned move",
    "restart": "in a rolling restart",
}
README_SYSTEMS = ("gateway-pair", "etcd-grpc")  # in the order of the columns
TOPICS = {  # by the prefix of their parts
    "recommended": "failovers",
    "full-size": "failovers at full size",
    "patroni": "failovers of Patroni",
    "small": "small requests",
    "large": "large requests",
    "tls": "requests with TLS",
    ORDINARY_DISK: "requests on an ordinary disk",
    "limping": "slow disks and lossy links",
    "idle": "idle nodes",
    "kubernetes": "Kubernetes",
}
OPTIONS = "Settings"
POWER_LOSS_PICTURE = "power-loss.svg"
POWER_LOSS_TITLE = "Acknowledged writes when the primary's node loses power"
NOT_MEASURED = "Not measured: run `tests/bench/figures --only {}`."
NO_SAMPLE = "not measured"  # in a cell

PEER = "etcd-grpc"
WAYS = {"food": "food's client", "gateway-grpc": "food's gateway", "plaintext": "food, raw sockets"}
PAIR_WAYS = {"food-pair": "food's client", "gateway-pair": "food's gateway"}
ORDINARY_WAYS = {"gateway-grpc": "food's gateway, three nodes", "gateway-pair": "food's gateway, two nodes"}
LIMPING_FAULTS = {  # of limping.py; the plan fills the braces
    "none": "none",
    "backup_disk": "a backup node's or follower's syncs take {sync_ms} ms",
    "primary_disk": "the primary's or leader's syncs take {sync_ms} ms",
    "link": "one link of the primary or leader loses {loss_percent} % of the packets",
}
TLS_PEER = "etcd-tls"
TLS_WAYS = {"gateway-tls": "food's gateway", "etcd-tls-http-port": "etcd with `--listen-client-http-urls`"}
COLOURS = {"food": plot.BLUE, "gateway-grpc": plot.OCHRE, "plaintext": plot.LIGHT_BLUE}

STEPS = {  # of large.py; the plan fills the braces
    "range_ms": ("read all {keys:,} keys in one range", "ms"),
    "page_ms": ("read one page of 500 keys at an older revision", "ms"),
    "prefix_watches_ms": ("write a key whose prefix has {prefix_watches:,} watches", "ms"),
    "key_watches_ms": ("write a key while {key_watches:,} keys have one watch each", "ms"),
    "large_put_ms": ("write a value of 100 KB", "ms"),
    "backup_s": ("back up {keys:,} keys", "s"),
    "restore_s": ("restore {keys:,} keys into three new members", "s"),
    "start_s": ("restart a member with {keys:,} keys", "s"),
    "catch_up_s": ("catch up on {keys:,} writes of 1 KB", "s"),
    "memory_mib": ("memory of the leader's node with {keys:,} keys", "MiB"),
}


def filled(page: str, text: str, results: Results) -> str:
    """Return the text of one of PAGES with the blocks between its markers regenerated."""
    for name in PAGES[page]:
        begin = f"<!-- figures: {name} -->"
        found = list(re.finditer(rf"^{begin}\n((?:(?!<!-- figures: ).*\n)*?){END}$", text, re.M))
        if len(found) != 1:
            raise BenchError(f"{page} needs one line {begin} and below it a line {END}")
        text = f"{text[: found[0].start(1)]}\n{block(name, results)}\n\n{text[found[0].end(1) :]}"
    return text


def block(name: str, results: Results) -> str:
    if name in ("machine", "headline"):
        summary = machine if name == "machine" else headline
        return summary(results) if results else "Not measured: run `tests/bench/figures`."
    of_several_parts = {"recommended": recommended, "full-size": full_size, "patroni": patroni}
    if name in of_several_parts:
        return of_several_parts[name](results)
    if name not in results:
        return NOT_MEASURED.format(name)
    renderers = {"small": small, "tls": tls, "large": large, "idle": idle, "kubernetes": kubernetes}
    renderers |= {ORDINARY_DISK: ordinary_disk, "limping": limping}
    return renderers[name](results[name])


def machine(results: Results) -> str:
    """Describe the hardware and software, separately for parts that were measured on different ones."""
    lines = []
    for text, parts in _grouped(results, _hardware).items():
        undelayed = [part for part in parts if part != ORDINARY_DISK] or parts
        syncs = statistics.median(results[part]["machine"]["fsync_ms"] for part in undelayed)
        lines.append(
            f"- **Hardware**{_for_parts(parts, results)}: {text}, and a disk that syncs 4 KiB in {number(syncs)} ms."
        )
    users: dict[str, list[str]] = {}
    for part, result in results.items():
        for program in result["software"].split("; "):
            users.setdefault(program, []).append(part)
    for program, parts in users.items():
        name = program.split()[0]
        has_other_version = any(other != program and other.split()[0] == name for other in users)
        lines.append(f"- {program}{_for_parts(parts, results) if has_other_version else ''}.")
    return "\n".join(lines)


def _for_parts(parts: Sequence[str], results: Results) -> str:
    """Return a phrase that names the page's tables to which these parts contribute, or "" for all parts."""
    if len(parts) == len(results):
        return ""
    topics = []
    for prefix, topic in TOPICS.items():
        measured = {part for part in results if part.startswith(prefix)}
        if measured & {*parts}:
            topics.append(topic if measured <= {*parts} else f"some {topic}")
    return f" for {', '.join(topics)}"


def _version(result: Result, program: str) -> str:
    """Return a program's name with the version that was measured, such as "etcd 3.5.16"."""
    return re.findall(rf"\b{program} [^ ;]+", result["software"])[0]


def _hardware(result: Result) -> str:
    found = result["machine"]
    return f"{found['processors']} cores ({found['processor']}), {found['memory_gib']:.0f} GiB of memory"


def _grouped(results: Results, describe: Callable[[Result], str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for part, result in results.items():
        groups.setdefault(describe(result), []).append(part)
    return groups


def _stores(results: Results, food: Mapping[str, setups.Setup], etcd: str) -> list[tuple[str, str, Result]]:
    """Return the label, the options and the result of each of these parts that has a result. etcd is the last."""
    rows = []
    for part, setup in food.items():
        if result := results.get(part):
            rows.append((f"{_version(result, 'food')}, {setup.label}", _describe_options(result["options"]), result))
    if result := results.get(etcd):
        rows.append((f"{_version(result, 'etcd')}, three members", "", result))
    return rows


def _describe_options(options: Sequence[str]) -> str:
    """Return whether a setup has the takeover, and its further parameters. Its label names the witness."""
    text = "takeover" if setups.TAKEOVER in options else "no takeover"
    further = [option for option in options if option not in (setups.WITNESS, setups.TAKEOVER)]
    return f"{text}, `{' '.join(further)}`" if further else text


def _gaps_ms(result: Result) -> Mapping[str, Sequence[int]]:
    return result.get("food_ms") or result["etcd_ms"]


def _pause_columns(stores: Sequence[tuple[str, str, Result]]) -> dict[str, str]:
    """Return the headings of the events that any of these results has."""
    measured = {event for _, _, result in stores for event in _gaps_ms(result)}
    return {event: heading for event, heading in PAUSE_COLUMNS.items() if event in measured}


def _not_measured(results: Results, parts: Iterable[str]) -> list[str]:
    missing = [part for part in parts if part not in results]
    return [NOT_MEASURED.format(" --only ".join(missing))] if missing else []


def recommended(results: Results) -> str:
    """Return the table of the write gaps with default timeouts, and a line about the parts that have no result."""
    stores = _stores(results, setups.PAUSES, setups.ETCD_PAUSES)
    rows, columns, acknowledged = [], _pause_columns(stores), 0
    for label, options, result in stores:
        gaps_ms = _gaps_ms(result)
        cells = [_spread(gaps_ms[event]) if event in gaps_ms else NO_SAMPLE for event in columns]
        samples = " / ".join(str(len(gaps_ms[event])) for event in PAUSE_COLUMNS if event in gaps_ms)
        rows.append([label, options or "defaults", samples, *cells, _doctors_estimate(result)])
        acknowledged += result.get("acknowledged", 0)
    head = ["Write gap, ms", OPTIONS, "Samples", *columns.values(), "Doctor's estimate"]
    paragraphs = [_table(head, rows, text_columns=2)] if rows else []
    paragraphs += _faults_by_client(results)
    if acknowledged:
        paragraphs.append(
            f"Of food's {acknowledged:,} acknowledged writes, none was lost or duplicated, and no read was stale."
        )
    return "\n\n".join(paragraphs + _not_measured(results, [*setups.PAUSES, setups.ETCD_PAUSES]))


def _faults_by_client(results: Results) -> Iterator[str]:
    """Yield the table of the default setup's faults on either node, if it and etcd have been measured."""
    food, etcd = results.get(DEFAULT_PAUSES, {}), results.get(setups.ETCD_PAUSES, {})
    if food.get("etcd_client_ms") and etcd:
        columns = food["food_ms"], food["etcd_client_ms"], etcd["etcd_ms"]
        rows = [[label, *(_spread(gaps_ms[event]) for gaps_ms in columns)] for event, label in FAULT_ROWS.items()]
        yield _table(["Write gap, ms", "Default pair, food's client", "Default pair, etcd's client", "etcd"], rows)


def _doctors_estimate(result: Result) -> str:
    """Return the cell with the median of the doctor's estimates, in ms."""
    if "etcd_ms" in result:
        return "only for food"
    estimates_s = result["doctor_s"]
    if not estimates_s or not all(estimates_s):
        return NO_SAMPLE
    return f"{statistics.median(estimates_s) * 1000:,.0f}"


def full_size(results: Results) -> str:
    parts = {setups.FULL_SIZE: "food", setups.ETCD_FULL_SIZE: "etcd"}
    rows = []
    for index, label in enumerate(FULL_SIZE_EVENTS.values()):
        for part, program in parts.items():
            if result := results.get(part):
                rows.append([label, _version(result, program), *_full_size_cells(result["samples"][index])])
    head = ["Event", "Store", "Leases lost", "All watches deliver", "Write gap, other nodes", "Write gap, that node"]
    paragraphs = [_table(head, rows, text_columns=2)] if rows else []
    return "\n\n".join(paragraphs + _not_measured(results, parts))


def _full_size_cells(sample: Result) -> list[str]:
    watches = f"{number(sample['watches_s'])} s"
    if sample["silent_watches"]:
        watches = f"{sample['silent_watches']:,} still silent after {watches}"
    own_gap = "it is off" if sample["own_gap_s"] is None else f"{number(sample['own_gap_s'])} s"
    return [f"{sample['lost_leases']:,}", watches, f"{number(sample['other_gap_s'])} s", own_gap]


def patroni(results: Results) -> str:
    stores = _stores(results, setups.PATRONI, setups.ETCD_PATRONI)
    paragraphs = []
    if stores:
        rows = [[label, options, str(len(one["pause_ms"])), _spread(one["pause_ms"])] for label, options, one in stores]
        committed = sum(result["committed"] for _, _, result in stores)
        paragraphs.append(_table(["Store", OPTIONS, "Samples", "Time without commits, ms"], rows, text_columns=2))
        paragraphs.append(f"Of {committed:,} committed transactions, none was lost.")
    return "\n\n".join(paragraphs + _not_measured(results, [*setups.PATRONI, setups.ETCD_PATRONI]))


def comparison(ours: Samples, theirs: Samples) -> str:
    """Return a table of two checkouts' figures: the median and range of each, and the ratio of the medians."""
    rows = []
    for label in ours:
        our_median, their_median = statistics.median(ours[label]), statistics.median(theirs[label])
        quotient = ratio(our_median / their_median) if their_median else ""
        rows.append([label, _spread(ours[label], number), _spread(theirs[label], number), quotient])
    return _table(["Figure", "This checkout", "The other", "This ÷ other"], rows)


def small(result: Result) -> str:
    paragraphs = [_small_table(result, "Three nodes", WAYS)]
    if _has_pair(result):
        paragraphs.append(_small_table(result, "Two nodes", PAIR_WAYS))
    times = ratio(_worst_time_ratio(result))
    worst = f"By food's client or by gRPC, a request takes at most {times} times as long as in etcd."
    return "\n\n".join([*paragraphs, f"{_rounds_note(result)} {worst}"])


def _worst_time_ratio(result: Result) -> float:
    systems = ["food", "gateway-grpc", *(PAIR_WAYS if _has_pair(result) else ())]
    rates = [_beside_etcd(result, system, kind, clients) for system in systems for kind, clients in _stages(result)]
    return 1 / min(rates)  # each client has one request outstanding, so its time is the inverse of the rate


def tls(result: Result) -> str:
    return f"{_small_table(result, 'Three nodes, with TLS', TLS_WAYS, TLS_PEER)}\n\n{_rounds_note(result)}"


def ordinary_disk(result: Result) -> str:
    table = _small_table(result, f"Syncs of {result['sync_ms']} ms", ORDINARY_WAYS)
    blocks = [table, _rounds_note(result), _write_latency(result)]
    if "latency" in result:  # a saved result may be older than this measurement
        blocks.append(_latency(result["latency"]))
    return "\n\n".join(blocks)


def _write_latency(result: Result) -> str:
    cells = [_milliseconds(_of(result, system, "writes", 1, "p50_ms")) for system in (PEER, *ORDINARY_WAYS)]
    return _table(["Median latency", "etcd", *ORDINARY_WAYS.values()], [["write, with one writer", *cells]])


def _latency_ratio(rounds_ms: Samples, system: str) -> float:
    """Return the median of the rounds' ratios to etcd's latency."""
    return statistics.median(ours / theirs for ours, theirs in zip(rounds_ms[system], rounds_ms[PEER], strict=True))


def _latency(latency: Result) -> str:
    rows = []
    for call, rounds_ms in latency["medians_ms"].items():
        row = [call, f"{number(statistics.median(rounds_ms[PEER]))} ms"]
        for system in ORDINARY_WAYS:
            row.append(f"**{ratio(_latency_ratio(rounds_ms, system))}** · {_milliseconds(rounds_ms[system])}")
        rows.append(row)
    table = _table([f"Latency beside {latency['writers']} writers", "etcd", *ORDINARY_WAYS.values()], rows)
    note = (
        f"Medians of {latency['samples']} calls in each round, by one client that pauses at random. The bold number is"
        " the ratio to etcd's latency, so lower is better."
    )
    return f"{table}\n\n{textwrap.fill(note, PAGE_WIDTH)}"


def limping(result: Result) -> str:
    rows = []
    for fault, label in LIMPING_FAULTS.items():
        found = (result[system][fault] for system in ("food", "etcd"))
        cells = (f"{number(one['per_second'])} ({one['pause_ms']:,} ms)" for one in found)
        rows.append([label.format(**result["plan"]), *cells])
    head = [
        "Fault",
        f"{_version(result, 'food')}, two nodes and a witness",
        f"{_version(result, 'etcd')}, three members",
    ]
    return f"{_table(head, rows)}\n\nEach fault lasted for {result['plan']['seconds']:g} s."


def _rounds_note(result: Result) -> str:
    plan = result["plan"]
    return f"Medians of {plan['rounds']} rounds of {plan['seconds']:g} s each."


def _small_table(result: Result, title: str, ways: Mapping[str, str], peer: str = PEER) -> str:
    rows = []
    for kind, clients in _stages(result):
        row = [f"{kind}, {format_clients(clients)}"]
        for system in (peer, *ways):
            rate, p99 = (
                statistics.median(_of(result, system, kind, clients, name)) for name in ("per_second", "p99_ms")
            )
            share = "" if system == peer else f"**{ratio(_beside_etcd(result, system, kind, clients, peer))}** · "
            row.append(f"{share}{rate:,.0f} ({number(p99)} ms)")
        rows.append(row)
    return _table([title, "etcd", *ways.values()], rows)


def _has_pair(result: Result) -> bool:
    return any(row["system"] in PAIR_WAYS for row in result["rows"])


def _stages(result: Result) -> list[tuple[str, int]]:
    return [(kind, clients) for kind in result["plan"]["kinds"] for clients in result["plan"]["clients"]]


def _of(result: Result, system: str, kind: str, clients: int, name: str = "per_second") -> list[float]:
    """Return the field `name` of each round's row, in the order of the rounds."""
    rows = [row for row in result["rows"] if (row["system"], row["kind"], row["clients"]) == (system, kind, clients)]
    return [row[name] for row in sorted(rows, key=lambda row: row["round"])]


def _ratios(result: Result, system: str, kind: str, clients: int, peer: str = PEER) -> list[float]:
    """Return the ratios to etcd. Each is taken within one round, because the machine's speed drifts."""
    pairs = zip(_of(result, system, kind, clients), _of(result, peer, kind, clients), strict=True)
    return [ours / theirs for ours, theirs in pairs]


def _beside_etcd(result: Result, system: str, kind: str, clients: int, peer: str = PEER) -> float:
    return statistics.median(_ratios(result, system, kind, clients, peer))


def pictures(results: Results) -> dict[str, str]:
    """Return the plots for which there are results, as SVG by file name."""
    found = {}
    if "small" in results:
        found["throughput.svg"] = _small_picture(results["small"])
    if strips := _power_loss_strips(results):
        found[POWER_LOSS_PICTURE] = plot.pauses(
            POWER_LOSS_TITLE,
            "Writes per second of one client, in the power loss with the median pause",
            strips,
            ["Without the takeover, add the time that your fence device takes. All nodes ran on one machine."],
        )
    return found


def _power_loss_strips(results: Results) -> list[plot.Pause]:
    """Return a strip for each plotted setup that has a trace, or none unless food and etcd both have one."""
    strips = []
    for label, _, result in _stores(results, setups.README_PAUSES, setups.ETCD_PAUSES):
        if not (trace := result.get("trace")):
            continue
        if "etcd_ms" in result:
            name, colour = label, plot.OCHRE
        elif setups.TAKEOVER in result["options"]:
            name, colour = f"{label}, with the takeover", plot.BLUE
        else:
            name, colour = f"{label}, without the takeover", plot.FAINT_INK
        before = plot.Curve(-trace["step_s"] * len(trace["before"]), trace["step_s"], trace["before"])
        after = plot.Curve(trace["gap_ms"] / 1000, trace["step_s"], trace["after"])
        strips.append(plot.Pause(name, colour, before, after, _seconds([trace["gap_ms"]])))
    has_etcd = results.get(setups.ETCD_PAUSES, {}).get("trace")
    return strips if has_etcd and len(strips) > 1 else []


def _small_picture(result: Result) -> str:
    """Plot the throughput ratios to etcd as SVG."""
    panels = []
    for kind in result["plan"]["kinds"]:
        groups = []
        for clients in result["plan"]["clients"]:
            found = {label: _ratios(result, system, kind, clients) for system, label in WAYS.items()}
            bars = {label: plot.Bar(statistics.median(one), min(one), max(one)) for label, one in found.items()}
            groups.append(plot.Group(format_clients(clients), bars))
        panels.append(plot.Panel(kind.capitalize(), groups))
    return plot.ratios(
        "Requests per second, as a ratio to etcd",
        f"Three members each on loopback, values of 100 bytes, a connection for each client; {_hardware(result)}",
        "etcd",
        {label: COLOURS[system] for system, label in WAYS.items()},
        panels,
        ["Higher is better. Bars: medians. Lines: minimum and maximum. Gateway and etcd are called over gRPC."],
    )


def large(result: Result) -> str:
    rows = []
    for step, (label, unit) in STEPS.items():
        ours, theirs = _medians(result, step)
        cells = [f"{number(ours)} {unit}", f"{number(theirs)} {unit}", f"**{ratio(ours / theirs)}**"]
        rows.append([label.format(**result["plan"]), *cells])
    note = f"Medians of {result['plan']['rounds']} rounds; restore, catch-up and memory are measured once."
    return f"{_table(['Operation', 'food', 'etcd', 'food ÷ etcd'], rows)}\n\n{note}"


def _medians(result: Result, step: str) -> tuple[float, float]:
    return statistics.median(result["samples"]["food"][step]), statistics.median(result["samples"]["etcd"][step])


def idle(result: Result) -> str:
    percent = {name: statistics.mean(nodes) for name, nodes in result["percent"].items()}
    rows = [
        ["Pacemaker and Corosync alone", number(percent["pacemaker"])],
        [f"what {_version(result, 'food')} adds to them", number(percent["with_food"] - percent["pacemaker"])],
        [f"a member of {_version(result, 'etcd')}", number(percent["etcd"])],
    ]
    note = f"Means of the nodes over {result['plan']['seconds']:g} s, with `{' '.join(result['options'])}`."
    return f"{_table(['Idle node', '% of a core'], rows)}\n\n{note}"


def kubernetes(result: Result) -> str:
    plan = result["plan"]
    phases = {
        "idle": f"{plan['idle']:g} s of an idle control plane",
        "creates": f"{plan['clients']} clients create {plan['objects']:,} objects of 2 kB",
    }
    rows = []
    for phase, label in phases.items():
        ours, theirs = ([sum(one[phase].values()) for one in result["processor_s"][name]] for name in ("food", "etcd"))
        ratios = [food_s / etcd_s for food_s, etcd_s in zip(ours, theirs, strict=True)]
        cells = [f"{number(statistics.median(times))} s" for times in (ours, theirs)]
        rows.append([label, *cells, f"**{ratio(statistics.median(ratios))}**"])
    note = f"Medians of {plan['rounds']} rounds, with Kubernetes {result['kubernetes']}."
    return f"{_table(['Processor time', 'food', 'etcd', 'food ÷ etcd'], rows)}\n\n{note}"


def headline(results: Results) -> str:
    """Return the README's table, its sentence on where food is slower, and a line about what has no result."""
    shown = {part: results[part] for part in README_PARTS if part in results}
    if not shown:
        return NOT_MEASURED.format("readme")
    paragraphs = []
    if rows := [*_headline_pauses(shown), *_headline_latencies(shown)]:
        paragraphs.append(_table(["Median", "food, two nodes", "etcd, three members"], rows))
    if tasks := list(_slower_tasks(shown)):
        paragraphs.append(textwrap.fill(f"food is slower than etcd at {', and at '.join(tasks)}.", PAGE_WIDTH))
    paragraphs.append(textwrap.fill(_headline_source(shown), PAGE_WIDTH))
    complete = {part: result for part, result in shown.items() if part != ORDINARY_DISK or "latency" in result}
    return "\n\n".join(paragraphs + _not_measured(complete, README_PARTS))


def _headline_pauses(results: Results) -> Iterator[list[str]]:
    """Yield a row for each event, with the pause of the default setup and that of etcd, if both were measured."""
    if DEFAULT_PAUSES not in results or setups.ETCD_PAUSES not in results:
        return
    for event, label in README_EVENTS.items():
        gaps_ms = (_gaps_ms(results[part])[event] for part in (DEFAULT_PAUSES, setups.ETCD_PAUSES))
        yield [f"Pause in writes {label}", *(f"{statistics.median(samples):,.0f} ms" for samples in gaps_ms)]


def _headline_latencies(results: Results) -> Iterator[list[str]]:
    """Yield a row for each call on an ordinary disk, with the latency of two nodes and that of etcd."""
    result = results.get(ORDINARY_DISK)
    if not result:
        return
    cells = [_milliseconds(_of(result, system, "writes", 1, "p50_ms")) for system in README_SYSTEMS]
    yield ["Latency of a write, with one writer", *cells]
    if latency := result.get("latency"):  # a saved result may be older than this measurement
        for call, rounds_ms in latency["medians_ms"].items():
            cells = [_milliseconds(rounds_ms[system]) for system in README_SYSTEMS]
            yield [f"Latency of a {call}, beside {latency['writers']} writers", *cells]


def _slower_tasks(results: Results) -> Iterator[str]:
    """Yield a phrase each for small requests and for bulk work, with food's worst ratio, if it is above 1."""
    small = []
    if found := results.get("small"):
        small.append(_worst_time_ratio(found))
    if latency := results.get(ORDINARY_DISK, {}).get("latency"):
        small += [_latency_ratio(rounds_ms, README_SYSTEMS[0]) for rounds_ms in latency["medians_ms"].values()]
    if (worst := max(small, default=0)) > 1:
        yield f"small requests, which take up to {ratio(worst)} times as long"
    if found := results.get("large"):
        medians = [_medians(found, step) for step in ("range_ms", "backup_s", "restore_s", "start_s")]
        worst = max(ours / theirs for ours, theirs in medians)
        if worst > 1:
            work = f"bulk work such as a backup or a restore of {found['plan']['keys']:,} keys"
            yield f"{work}, which takes up to {ratio(worst)} times as long"


def _headline_source(results: Results) -> str:
    """Return a sentence with every version and machine that the README's figures come from."""
    software = "; ".join(result["software"] for result in results.values())
    versions = sorted({*re.findall(r"\b(?:food|etcd) [^ ;]+", software)}, reverse=True)
    text = f"Measured with {' and '.join(versions)} on {'; '.join(_grouped(results, _hardware))}."
    if found := results.get(ORDINARY_DISK):
        text += f" The latencies are those of an ordinary disk: each sync is delayed by {found['sync_ms']} ms."
    return text


def _milliseconds(samples_ms: Sequence[float]) -> str:
    return f"{number(statistics.median(samples_ms))} ms"


def _seconds(samples_ms: Sequence[float]) -> str:
    return f"{number(statistics.median(samples_ms) / 1000)} s"


def number(value: float) -> str:
    """Format a number with at least two significant digits, and without an exponent."""
    if not value:
        return "0"
    return f"{value:,.{0 if value >= 9.95 else 1 if value >= 0.995 else 2 if value >= 0.0995 else 3}f}"


def ratio(value: float) -> str:
    """Format a ratio. Near 1 it gets two decimals, which show who is ahead."""
    return f"{value:.2f}" if 0.1 <= value < 2 else number(value)


def _spread(values: Sequence[float], format_value: Callable[[float], str] = "{:,.0f}".format) -> str:
    median = format_value(statistics.median(values))
    return f"{median} ({format_value(min(values))} to {format_value(max(values))})" if len(values) > 1 else median


def _table(head: Sequence[str], rows: Iterable[Sequence[str]], text_columns: int = 1) -> str:
    """Return a Markdown table. The columns after the first `text_columns` are aligned to the right."""
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    return "\n".join([lines[0], "|" + "---|" * text_columns + "---:|" * (len(head) - text_columns), *lines[1:]])
