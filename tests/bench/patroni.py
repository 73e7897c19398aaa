"""Measures how long PostgreSQL under Patroni commits nothing after a power loss. Parts of tests/bench/figures.

Patroni runs on two nodes with the guide's configuration, which keeps its default timeouts. The lost node has
PostgreSQL's leader, and also food's primary or etcd's leader. etcd's third member runs where food's witness does.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import textwrap
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from bench import etcd_pauses, recommended, traces
from bench.setups import Setup
from bench.systems import ROOT, BenchError
from lab import Lab, layout, packages

GUIDE = ROOT / "deploy/handbook/guides/patroni.md"
WRITER = Path(__file__).with_name("postgres_writer.py")
CONFIG = "/etc/patroni/config.yml"
DISK = "/var/cache/postgresql-disk"  # private to the node, while /var/lib/postgresql is shared with the host
LOOP_WAIT_S = 10.0  # Patroni's default
LOGIN = "dbname=postgres user=postgres password=SECRET target_session_attrs=read-write connect_timeout=2"
WAIT_S = 240.0
POLL_S = 0.5  # each poll of Patroni queries PostgreSQL


def measure_food(setup: Setup, power_losses: int, directory: Path) -> dict[str, Any]:
    with recommended.started(setup, directory) as cluster:
        patroni = Patroni(cluster.lab, directory)
        samples = patroni.measure(power_losses, lead_store=cluster.move_primary, boot=cluster.bring_back)
    return {"options": setup.options, **samples}


def measure_etcd(power_losses: int, directory: Path) -> dict[str, Any]:
    with Lab(f"figures{os.getpid()}", 2, fencing=False, wait=False) as lab, contextlib.ExitStack() as stack:
        members = etcd_pauses.Members(lab, [*lab.nodes, layout.CLIENT], directory, stack)
        members.start_all()
        patroni = Patroni(lab, directory, etcd3=json.dumps({"hosts": members.endpoints}))
        return patroni.measure(power_losses, lead_store=members.move_leader, boot=members.boot)


def configuration(node: str, address: str, bin_directory: Path, etcd3: str = "") -> str:
    """Return the guide's configuration for a node. `etcd3` replaces the guide's store."""
    text = textwrap.dedent(re.findall(r"```yaml\n(.*?) *```", GUIDE.read_text(), re.S)[0])
    text = text.replace("name: n1", f"name: {node}").replace("10.0.0.1", address)
    if etcd3:
        text = re.sub(r"etcd3: .*", f"etcd3: {etcd3}", text)
    return re.sub(r"bin_dir: .*", f"bin_dir: {bin_directory}", text)


class Patroni:
    """PostgreSQL under Patroni on both nodes of a lab. Its processes end with the lab."""

    def __init__(self, lab: Lab, directory: Path, etcd3: str = "") -> None:
        self._lab, self._directory, self._etcd3 = lab, directory, etcd3
        self._bin = max(Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
        self._committed: set[str] = set()

    def measure(
        self, power_losses: int, lead_store: Callable[[str], None], boot: Callable[[str], None]
    ) -> dict[str, Any]:
        """Return the times without commits in `pause_ms`, and the number of commits, none of which may be lost.

        `lead_store` moves the store's leader to a node, and `boot` brings a lost node back with its store.
        """
        for node in self._lab.nodes:
            self._configure(node)
            self._start(node)
        pauses_ms = []
        for number in range(power_losses):
            leader = self._wait_in_sync()
            lead_store(leader)
            # The losses are spread evenly over Patroni's loop, whose phase decides when the standby notices one.
            pauses_ms.append(self._lose_leader(leader, delay_s=LOOP_WAIT_S * number / power_losses))
            print(f"Patroni: no commit for {pauses_ms[-1]} ms after {leader} lost power")
            if number + 1 < power_losses:
                boot(leader)
                self._start(leader)
        return {"pause_ms": pauses_ms, "committed": len(self._committed)}

    def _configure(self, node: str) -> None:
        text = configuration(node, self._lab.address(node), self._bin, self._etcd3)
        self._lab.run(node, ["sh", "-ec", f"mkdir -p /etc/patroni; cat >{CONFIG}"], input=text)
        if not self._etcd3:
            self._lab.run(node, ["usermod", "-aG", "food", "postgres"])

    def _start(self, node: str) -> None:
        script = f"""
            install -d -o postgres {DISK} /run/postgresql
            mount --bind {DISK} /var/lib/postgresql
            setsid setpriv --reuid=postgres --regid=postgres --init-groups patroni {CONFIG} </dev/null >&2 &
        """
        with (self._directory / f"patroni-{node}.log").open("a") as log:
            if self._lab.popen(node, ["sh", "-ec", script], stdout=log, stderr=log).wait():
                raise BenchError(f"Patroni did not start on {node}: see {log.name}")

    def _sql(self, node: str, statement: str, check: bool = True) -> list[str]:
        argv = [str(self._bin / "psql"), "-XAtc", statement, self._connection_string(node)]
        return self._lab.run_client(argv, check=check).stdout.split()

    def _connection_string(self, node: str) -> str:
        return f"host={self._lab.address(node)} {LOGIN}"

    def _other(self, node: str) -> str:
        return next(other for other in self._lab.nodes if other != node)

    def _wait_in_sync(self) -> str:
        """Wait until Patroni would fail over to a synchronous standby, and return the leader."""
        leaders = []

        def is_in_sync() -> bool:
            time.sleep(POLL_S)
            # Both must agree: Patroni records the standby in the store only after PostgreSQL has begun to wait for it.
            for node in self._lab.nodes:
                standby = self._other(node)
                query = "SELECT application_name FROM pg_stat_replication WHERE sync_state = 'sync'"
                if self._sql(node, query, check=False) == [standby] and self._is_recorded_standby(standby):
                    leaders.append(node)
            return bool(leaders)

        self._lab.wait(is_in_sync, WAIT_S, "a leader and a synchronous standby")
        return leaders[0]

    def _is_recorded_standby(self, node: str) -> bool:
        url = f"http://{self._lab.address(node)}:8008/synchronous"
        return not self._lab.run_client(["curl", "--silent", "--fail", "--max-time", "3", url], check=False).returncode

    def _lose_leader(self, leader: str, delay_s: float) -> int:
        """Cut the leader's power after `delay_s` of commits, and return the time without commits in milliseconds."""
        survivor = self._other(leader)
        self._sql(leader, "CREATE TABLE IF NOT EXISTS commits (value bigint)")
        with self._writer(leader) as old_commits, self._writer(survivor) as new_commits:
            self._lab.wait(old_commits, WAIT_S, "a commit")
            time.sleep(delay_s)
            lost_at = time.monotonic()
            self._lab.kill(leader)
            self._lab.wait(new_commits, WAIT_S, f"a commit on {survivor}")
        if min(new_commits().values()) < lost_at:
            raise BenchError(f"{survivor} committed before {leader} lost power")
        commits = old_commits() | new_commits()
        self._committed |= commits.keys()
        if lost := self._committed - set(self._sql(survivor, "TABLE commits")):
            raise BenchError(f"{len(lost)} committed rows are missing on {survivor}, such as {min(lost)}")
        last, first = traces.longest_gap(list(commits.values()), lost_at)
        return round((first - last) * 1000)

    @contextlib.contextmanager
    def _writer(self, node: str) -> Iterator[Callable[[], dict[str, float]]]:
        """Write to one node during the body. Yield a function that returns the time of each commit, by its row.

        Each node has its own writer, so that a client's wait for the dead node does not count.
        """
        path = self._directory / f"commits-{node}"

        def commits() -> dict[str, float]:
            return {row: float(at) for row, at in map(str.split, path.read_text().split("\n")[:-1])}

        argv = [packages.PYTHON, "-u", str(WRITER), self._connection_string(node)]
        with path.open("w") as output, self._lab.popen_client(argv, stdout=output) as writer:
            try:
                yield commits
            finally:
                writer.kill()
