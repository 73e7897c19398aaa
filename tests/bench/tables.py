"""Renders the raw results of tests/bench/figures as the pages' tables and a plot. Does no I/O."""

from __future__ import annotations

import re
import statistics
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from bench.systems import BenchError
from bench.throughput import format_clients
from lab import plot

Result = Mapping[str, Any]
Results = Mapping[str, Result]  # by part; one that was not measured is missing

PAGES = {
    "deploy/handbook/reference/figures.md": ("machine", "recommended", "three-nodes", "two-nodes", "small", "large"),
    "README.md": ("headline",),
}
END = "<!-- end of figures -->"

EVENTS = {
    "move": "an operator moves the primary",
    "kill": "the primary's daemon is killed",
    "stop": "the primary's daemon hangs",
    "links_cut": "food's links to the primary are cut",
    "power_off": "the primary's node loses power",
    "backup_off": "the backup node loses power",
    "fence_race": "all links are cut, and each node tries to fence the other",
    "all_off": "all nodes lose power and boot again",
}
# Goals for three nodes, in ms above Pacemaker alone, or in total for events that have no such baseline.
GOALS_MS = {"move": 200, "kill": 200, "stop": 2_500, "links_cut": 2_500, "power_off": 1_500, "all_off": 2_000}

SETUPS = {  # by part
    "recommended-two-nodes": "two nodes",
    "recommended-quorum-device": "two nodes and a quorum device",
    "recommended-three-nodes": "three nodes",
}
ETCD_PAUSES = "recommended-etcd"
RECOMMENDED_EVENTS = ("move", "kill", "power_off")
NOT_MEASURED = "Not measured: run `tests/bench/figures --only {}`."

PEER = "etcd-grpc"
WAYS = {"food": "food's client", "gateway-grpc": "food's gateway", "plaintext": "food, raw sockets"}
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
    if name == "recommended":
        return recommended(results)
    if name not in results:
        return NOT_MEASURED.format(name)
    return {"small": small, "large": large}.get(name, write_gaps)(results[name])


def machine(results: Results) -> str:
    """Describe the hardware and software, separately for parts that were measured on different ones."""
    lines = []
    for topic, describe in (("Hardware", _hardware), ("Software", lambda result: result["software"])):
        groups = _grouped(results, describe)
        for text, parts in groups.items():
            which = f" for {', '.join(f'`{part}`' for part in parts)}" if len(groups) > 1 else ""
            if topic == "Hardware":
                syncs = statistics.median(results[part]["machine"]["fsync_ms"] for part in parts)
                text += f", and a disk that syncs 4 KiB in {number(syncs)} ms"
            lines.append(f"- **{topic}**{which}: {text}.")
    return "\n".join(lines)


def _hardware(result: Result) -> str:
    found = result["machine"]
    return f"{found['processors']} cores ({found['processor']}), {found['memory_gib']:.0f} GiB of memory"


def _grouped(results: Results, describe: Callable[[Result], str]) -> dict[str, list[str]]:
    groups: dict[str, list[str]] = {}
    for part, result in results.items():
        groups.setdefault(describe(result), []).append(part)
    return groups


def write_gaps(result: Result) -> str:
    with_goals = result["plan"]["nodes"] > 2
    rows = []
    for event in (event for event in EVENTS if event in result["food_ms"]):
        ours, alone = result["food_ms"][event], result["pacemaker_ms"].get(event)
        gap, floor = statistics.median(ours), statistics.median(alone or [0])
        row = [f"`{event}`: {EVENTS[event]}", str(len(ours)), _spread(ours)]
        row += [_spread(alone), ratio(gap / floor)] if alone else ["", ""]
        if with_goals:
            goal = GOALS_MS[event]
            row.append(f"{'Pacemaker + ' if alone else ''}{goal:,}: {'met' if gap <= floor + goal else 'missed'}")
        rows.append(row)
    head = ["Event", "Samples", "Write gap, ms", "Pacemaker alone, ms", "Ratio", *["Goal, ms"] * with_goals]
    return (
        f"{_table(head, rows)}\n\nCorosync's token timeout was {result['plan']['token_ms']:,} ms. "
        f"Of {result['acknowledged']:,} acknowledged writes, none was lost or duplicated, and no read was stale."
    )


def recommended(results: Results) -> str:
    """Return the table of the recommended setups, and a line for each of their parts that has no result."""
    measured = {label: results[part] for part, label in SETUPS.items() if part in results}
    if not measured:
        return NOT_MEASURED.format("recommended")
    etcd_ms = results.get(ETCD_PAUSES, {}).get("etcd_ms", {})
    rows = []
    for event in RECOMMENDED_EVENTS:
        for label, result in measured.items():
            if ours := result["food_ms"].get(event):
                others = (result["untuned_ms"].get(event), result["pacemaker_ms"].get(event), etcd_ms.get(event))
                estimates_s = result["doctor_s"] if event == "power_off" else []
                doctor = f"{statistics.median(estimates_s) * 1000:,.0f}" if estimates_s and all(estimates_s) else ""
                cells = [_spread(samples) if samples else "" for samples in (ours, *others)]
                rows.append([f"{EVENTS[event]}: {label}", str(len(ours)), *cells, doctor])
    head = [
        "Event",
        "Samples",
        "Write gap, ms",
        "Untuned, ms",
        "Pacemaker alone, ms",
        "etcd, ms",
        "Doctor's estimate, ms",
    ]
    acknowledged = sum(result["acknowledged"] for result in measured.values())
    notes = [f"Of {acknowledged:,} acknowledged writes, none was lost or duplicated, and no read was stale."]
    notes += [NOT_MEASURED.format(part) for part in (*SETUPS, ETCD_PAUSES) if part not in results]
    return "\n\n".join([_table(head, rows), *notes])


def comparison(checkouts: Sequence[Result]) -> str:
    rows = [
        [f"{event}: {result['plan']['checkout']}", _spread(result["food_ms"][event]), _spread(untuned)]
        for event in ("move", "kill")
        for result in checkouts
        for untuned in [result["untuned_ms"][event]]
    ]
    return _table(["Two nodes", "Write gap, ms", "Untuned, ms"], rows)


def small(result: Result) -> str:
    rows = []
    for kind, clients in _stages(result):
        row = [f"{kind}, {format_clients(clients)}"]
        for system in (PEER, *WAYS):
            rate, p99 = (
                statistics.median(_of(result, system, kind, clients, name)) for name in ("per_second", "p99_ms")
            )
            share = "" if system == PEER else f"**{ratio(_beside_etcd(result, system, kind, clients))}** · "
            row.append(f"{share}{rate:,.0f} ({number(p99)} ms)")
        rows.append(row)
    plan = result["plan"]
    note = f"Medians of {plan['rounds']} rounds of {plan['seconds']:g} s each."
    return f"{_table(['Load', 'etcd', *WAYS.values()], rows)}\n\n{note}"


def _stages(result: Result) -> list[tuple[str, int]]:
    return [(kind, clients) for kind in result["plan"]["kinds"] for clients in result["plan"]["clients"]]


def _of(result: Result, system: str, kind: str, clients: int, name: str = "per_second") -> list[float]:
    """Return the field `name` of each round's row, in the order of the rounds."""
    rows = [row for row in result["rows"] if (row["system"], row["kind"], row["clients"]) == (system, kind, clients)]
    return [row[name] for row in sorted(rows, key=lambda row: row["round"])]


def _ratios(result: Result, system: str, kind: str, clients: int) -> list[float]:
    """Return the ratios to etcd. Each is taken within one round, because the machine's speed drifts."""
    pairs = zip(_of(result, system, kind, clients), _of(result, PEER, kind, clients), strict=True)
    return [ours / theirs for ours, theirs in pairs]


def _beside_etcd(result: Result, system: str, kind: str, clients: int) -> float:
    return statistics.median(_ratios(result, system, kind, clients))


def small_picture(result: Result) -> str:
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


def headline(results: Results) -> str:
    rows = []
    if found := results.get("small"):
        counts = found["plan"]["clients"]
        for kind in found["plan"]["kinds"]:
            own, gateway = (
                " / ".join(ratio(_beside_etcd(found, system, kind, clients)) for clients in counts)
                for system in ("food", "gateway-grpc")
            )
            label = f"{kind} per second with {' / '.join(map(str, counts))} clients, as a ratio to etcd over gRPC"
            rows.append([label, f"food's own client {own}; etcd's clients {gateway}"])
    if found := results.get("large"):
        shares = (_medians(found, step) for step in ("range_ms", "backup_s", "restore_s"))
        label = f"cost of a range read / backup / restore of {found['plan']['keys']:,} keys, as a ratio to etcd"
        rows.append([label, " / ".join(ratio(ours / theirs) for ours, theirs in shares)])
    where = "; ".join(_grouped(results, _hardware))
    others = _table(["Benchmark", "Result"], rows, "---")
    versions = " and ".join(sorted({result["software"].partition(" with ")[0] for result in results.values()}))
    return f"{_headline_pauses(results)}\n\n{others}\n\nMeasured by `tests/bench/figures` with {versions}, on {where}."


def _headline_pauses(results: Results) -> str:
    """Return the medians with the recommended settings. Moves and kills are those of three nodes, as etcd's are."""
    etcd_ms = results.get(ETCD_PAUSES, {}).get("etcd_ms", {})
    wanted = [(event, "recommended-three-nodes") for event in ("move", "kill")]
    wanted += [("power_off", part) for part in SETUPS]
    rows = []
    for event, part in wanted:
        if result := results.get(part):
            label = f"{EVENTS[event]}: {SETUPS[part]}"
            columns = (result["food_ms"][event], result["pacemaker_ms"][event], etcd_ms.get(event))
            rows.append([label, *(f"{number(statistics.median(ms) / 1000)} s" if ms else "" for ms in columns)])
    head = ["Pause in writes when", "food", "Pacemaker alone", "etcd, three members"]
    return _table(head, rows) if rows else NOT_MEASURED.format("recommended")


def number(value: float) -> str:
    """Format a number with at least two significant digits, and without an exponent."""
    return f"{value:,.{0 if value >= 9.95 else 1 if value >= 0.995 else 2 if value >= 0.0995 else 3}f}"


def ratio(value: float) -> str:
    """Format a ratio. Near 1 it gets two decimals, which show who is ahead."""
    return f"{value:.2f}" if 0.1 <= value < 2 else number(value)


def _spread(values: Sequence[float]) -> str:
    median = f"{statistics.median(values):,.0f}"
    return f"{median} ({min(values):,.0f} to {max(values):,.0f})" if len(values) > 1 else median


def _table(head: Sequence[str], rows: Iterable[Sequence[str]], align: str = "---:") -> str:
    lines = [f"| {' | '.join(cells)} |" for cells in (head, *rows)]
    return "\n".join([lines[0], "|---|" + f"{align}|" * (len(head) - 1), *lines[1:]])
