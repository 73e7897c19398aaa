"""Defines the parts of tests/bench/figures and their sizes. Each runs in its own process:

    python -m bench.parts PART full|short DIRECTORY [KEYS]

With KEYS, it runs one round of a comparison: PART is then one of COMPARED, and only food is measured.
It works in DIRECTORY, and leaves there either result.json or, with exit code 1, error.txt.
"""

from __future__ import annotations

import argparse
import json
import platform
import subprocess
import sys
import traceback
from collections.abc import Iterator
from dataclasses import asdict, replace
from pathlib import Path
from typing import Any

from bench import setups, slow_sync, tables, throughput
from bench.systems import ROOT, BenchError, EtcdGrpc
from lab import packages

ON_LOOPBACK = ("small", "large", "tls", tables.ORDINARY_DISK)
RECOMMENDED = (*setups.PAUSES, setups.ETCD_PAUSES)
FULL_SIZE = (setups.FULL_SIZE, setups.ETCD_FULL_SIZE)
PATRONI = (*setups.PATRONI, setups.ETCD_PATRONI)
# The parts run in this order. The README's come first, and of those the most important.
PARTS = tuple(
    dict.fromkeys(
        (
            *tables.README_PARTS,
            setups.ETCD_PATRONI,
            *setups.PATRONI,
            *RECOMMENDED,
            *FULL_SIZE,
            "limping",
            "tls",
            "idle",
            "kubernetes",
        )
    )
)
SELECTIONS = {"readme": tables.README_PARTS, "recommended": RECOMMENDED, "full-size": FULL_SIZE, "patroni": PATRONI}
ONLY_ETCD = (setups.ETCD_PAUSES, setups.ETCD_FULL_SIZE, setups.ETCD_PATRONI)
NEED_ETCD = (*ON_LOOPBACK, "limping", "idle", "kubernetes", *ONLY_ETCD)
# Odd numbers, so that the median is a pause that the plot can show.
POWER_LOSSES = 3
SCATTERED_FAULTS = 5  # where chance decides: probes, etcd's election timeout, and the heartbeat of a quorum device
ROUNDS = 3  # of a move, a kill and a rolling restart
PATRONI_POWER_LOSSES = 2  # each takes more than a minute, and timers decide the pause
COMPARED = ("small", "large", "stalls", "failovers")
KEYS, SHORT_KEYS = 100_000, 1_000
RESULT, ERROR = "result.json", "error.txt"

VERSIONS = """
import importlib.metadata, platform, food, msgpack, zmq
found = f"Python {platform.python_version()}, pyzmq {zmq.__version__}, msgpack {'.'.join(map(str, msgpack.version))}"
print(f"food {food.__version__} with {found} and uvloop {importlib.metadata.version('uvloop')}")
"""


def measure(part: str, short: bool, directory: Path) -> dict[str, Any]:
    machine = throughput.machine(directory)
    software = _software(part)
    if part in setups.PAUSES:
        found = _recommended(part, short, directory)
    elif part in FULL_SIZE:
        found = _full_size(part, short, directory)
    elif part in PATRONI:
        found = _patroni(part, short, directory)
    else:
        others = {"small": _small, "large": _large, "tls": _tls, "idle": _idle, "kubernetes": _kubernetes}
        others |= {setups.ETCD_PAUSES: _etcd_pauses, tables.ORDINARY_DISK: _ordinary_disk, "limping": _limping}
        found = others[part](short, directory)
    return {"short": short, "machine": machine, "software": software, **found}


def _software(part: str) -> str:
    """Return the versions of the programs that a part measures."""
    found = []
    if part in (*ON_LOOPBACK, "kubernetes"):
        found.append(_food(sys.executable))
    if part in NEED_ETCD:
        found.append(f"etcd {EtcdGrpc.version()}")
    if part not in NEED_ETCD or part in ("idle", "limping"):
        system = platform.freedesktop_os_release()["PRETTY_NAME"]
        found += [_food(packages.PYTHON), f"{_debian('pacemaker')} and {_debian('corosync')} of {system}"]
    if part in PATRONI:
        found.append(_debian("patroni"))
    return "; ".join(found)


def _recommended(part: str, short: bool, directory: Path) -> dict[str, Any]:
    from bench import recommended  # imported late, because it needs pyzmq

    setup = setups.PAUSES[part]
    losses, kills, rounds = POWER_LOSSES, ROUNDS, ROUNDS
    if setups.TAKEOVER in setup.options:
        losses = kills = SCATTERED_FAULTS
    elif setup.has_quorum_device:
        losses, kills, rounds = SCATTERED_FAULTS, 0, 0  # it matters only for a power loss
    if short:
        losses, kills, rounds = 1, min(kills, 1), min(rounds, 1)
    plan = recommended.Plan(setup, losses, kills, rounds, has_backup_faults=part == tables.DEFAULT_PAUSES)
    return recommended.measure(plan, directory)


def _full_size(part: str, short: bool, directory: Path) -> dict[str, Any]:
    from bench import full_size  # imported late, because it needs pyzmq

    measure_store = full_size.measure_food if part == setups.FULL_SIZE else full_size.measure_etcd
    return measure_store(full_size.SHORT if short else full_size.FULL, directory)


def _patroni(part: str, short: bool, directory: Path) -> dict[str, Any]:
    from bench import patroni  # imported late, because it needs pyzmq

    losses = PATRONI_POWER_LOSSES
    if short:  # the lost node returns only before a second loss, which the part with the shortest pauses tries
        losses = 2 if part == "patroni-fenced-leases" else 1
    if part == setups.ETCD_PATRONI:
        return patroni.measure_etcd(losses, directory)
    return patroni.measure_food(setups.PATRONI[part], losses, directory)


def _etcd_pauses(short: bool, directory: Path) -> dict[str, Any]:
    from bench import etcd_pauses

    rounds = {"move": ROUNDS, "kill": ROUNDS, "restart": ROUNDS, "power_off": SCATTERED_FAULTS}
    rounds |= {"backup_kill": ROUNDS, "backup_off": ROUNDS}
    return etcd_pauses.measure(dict.fromkeys(rounds, 1) if short else rounds, directory)


def compared_figures(part: str, short: bool, keys: int, directory: Path) -> Iterator[tuple[str, float]]:
    """Run one round of a part with the food that this process imports, and yield its samples as (label, value)."""
    from bench import large, recommended, stalls  # imported late, because they need pyzmq

    if part == "small":
        for row in _requests(_small_plan(short, directory, rounds=1, systems=tuple(tables.WAYS))):
            yield f"{tables.WAYS[row.system]}, {throughput.format_clients(row.clients)}: {row.kind}/s", row.per_second
    elif part == "large":
        plan = replace(_large_plan(short), keys=keys)
        for step, sample in large.steps(large.SYSTEMS["food"], plan, directory):
            yield ", ".join(tables.STEPS[step]).format(**asdict(plan)), sample
    elif part == "stalls":
        yield from stalls.measure(keys, directory)
    else:
        rounds = 1 if short else ROUNDS
        result = recommended.measure(recommended.Plan(setups.PAIR, 0, rounds, rounds), directory)
        for event in ("move", "kill", "restart"):
            yield from ((f"{event} on two nodes: write gap, ms", gap_ms) for gap_ms in result["food_ms"][event])


def _small(short: bool, directory: Path) -> dict[str, Any]:
    return _rates(short, directory, (*tables.WAYS, tables.PEER, *tables.PAIR_WAYS))


def _tls(short: bool, directory: Path) -> dict[str, Any]:
    return _rates(short, directory, (tables.TLS_PEER, *tables.TLS_WAYS))


def _ordinary_disk(short: bool, directory: Path) -> dict[str, Any]:
    """Measure writes, and a reader beside writers. tests/bench/figures runs this part with delayed syncs."""
    from bench import latency  # imported late, because it needs hpack

    plan = _small_plan(short, directory, rounds=1 if short else 3, systems=(tables.PEER, *tables.ORDINARY_WAYS))
    plan = replace(plan, clients=(1, 64), kinds=("writes", throughput.BUSY_READS))
    rates = _rates_of(plan)
    return {"sync_ms": slow_sync.ORDINARY_SYNC_MS, **rates, "latency": latency.measure(plan, 10 if short else 100)}


def _limping(short: bool, directory: Path) -> dict[str, Any]:
    from bench import limping  # imported late, because it needs pyzmq

    return limping.measure(2.0 if short else 20.0, directory)


def _rates(short: bool, directory: Path, systems: tuple[str, ...]) -> dict[str, Any]:
    return _rates_of(_small_plan(short, directory, rounds=1 if short else 3, systems=systems))


def _rates_of(plan: throughput.Plan) -> dict[str, Any]:
    sizes = {"rounds": plan.rounds, "seconds": plan.seconds, "clients": plan.clients, "kinds": plan.kinds}
    return {"plan": sizes, "rows": [asdict(row) for row in _requests(plan)]}


def _small_plan(short: bool, directory: Path, rounds: int, systems: tuple[str, ...]) -> throughput.Plan:
    seconds, clients = (0.3, (1, 8)) if short else (2.0, (1, 64, 500))
    return throughput.Plan(rounds, seconds, clients, systems, throughput.KINDS, directory)


def _requests(plan: throughput.Plan) -> list[throughput.Row]:
    rows = throughput.measure(plan, print)
    if failed := [row for row in rows if row.errors or not row.per_second]:
        raise BenchError(f"requests failed: {throughput.line(failed[0])}")
    return rows


def _large(short: bool, directory: Path) -> dict[str, Any]:
    from bench import large  # imported late, like the other parts

    return large.measure(_large_plan(short), directory, print)


def _large_plan(short: bool) -> Any:
    from bench import large

    return large.Plan(SHORT_KEYS, 20, 100, 1) if short else large.Plan(KEYS, 1_000, 10_000, 3)


def _idle(short: bool, directory: Path) -> dict[str, Any]:
    from bench import idle  # imported late, like the other parts

    return idle.measure(idle.Plan(seconds=3, settle_s=0) if short else idle.Plan(seconds=60, settle_s=45), directory)


def _kubernetes(short: bool, directory: Path) -> dict[str, Any]:
    from bench import kubernetes_cost  # imported late, like the other parts

    sizes = argparse.Namespace(idle=3 if short else 30, objects=100 if short else 3_000, clients=8)
    return kubernetes_cost.measure_rounds(sizes, 1 if short else 3, directory)


def _food(python: str) -> str:
    return subprocess.check_output([python, "-c", VERSIONS], cwd=ROOT, text=True).strip()


def _debian(package: str) -> str:
    argv = ["dpkg-query", "--show", "--showformat", "${source:Upstream-Version}", package]
    return f"{package.capitalize()} {subprocess.check_output(argv, text=True)}"


def main(part: str, size: str, directory: str, keys: str | None = None) -> int:
    try:
        if keys is None:
            result = measure(part, size == "short", Path(directory))
        else:
            result = {"samples": [*compared_figures(part, size == "short", int(keys), Path(directory))]}
    except Exception as error:
        traceback.print_exc()
        Path(directory, ERROR).write_text(f"{type(error).__name__}: {error}")
        return 1
    Path(directory, RESULT).write_text(json.dumps(result))
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
