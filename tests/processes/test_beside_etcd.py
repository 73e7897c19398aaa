"""The same clients at food and at a real etcd: etcdctl prints the same, and tooz's own tests have the same results."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support.daemons import Cluster
from support.gateways import gateways
from support.marks import only_long
from support.paths import ROOT
from support.waiting import eventually

ETCD = "127.0.2.1:23792"
PEER = "http://127.0.2.1:23793"

# Each line is a command, with what it reads from standard input behind `<<`. LEASE is the one that was granted last.
COMMANDS = r"""
put a 1
put a 2 --prev-kv
put a --ignore-value --prev-kv
put ab 3
put b 4 -w json
put
put a 1 --lease=77
get a
get a -w json
get a -w fields
get a b
get a --prefix
get a --prefix --keys-only
get a --prefix --print-value-only
get a --prefix --limit=1
get a --prefix --order=DESCEND
get a --prefix --order=ASCEND --sort-by=MODIFY
get a --prefix --order=DESCEND --sort-by=VERSION
get a --prefix --order=DESCEND --sort-by=CREATE
get a --prefix --order=DESCEND --sort-by=VALUE
get --from-key b
get --prefix "" --limit=2 -w json
get a --rev=2
get a --rev=3 -w json
get a --rev=99
get a --prefix --count-only
get a --prefix --count-only -w fields
get a --consistency=s
get absent
get absent -w json
get
txn << compares:\nversion("t") = "0"\n\nput t 1\nget t\n\nget t\n\n
txn << version("t") = "0"\n\nput t 1\nget t\n\nget t\n\n
txn << version("t") = "0"\n\nput t 1\nget t\n\nget t\n\n
txn -w json << value("t") = "1"\nmod("t") > "1"\ncreate("t") < "99"\n\ndel t\n\n\n
txn << \nput t 1\nput t 2\n\n\n
txn << \nput t 1\ndel t\n\n\n
del ab
del absent
del a --prefix --prev-kv
put a 1
put b 1
put c 1
del --from-key b
del a -w json
lease grant 100
put leased 1 --lease=LEASE
put leased 2 --ignore-lease
get leased -w fields
lease timetolive LEASE --keys
lease keep-alive --once LEASE
lease list
lease revoke LEASE
lease revoke LEASE
lease timetolive LEASE
get leased
lease grant x
lease grant 99999999999
watch --rev=2 --prefix a
watch --rev=2 --prev-kv a
watch --rev=2 -w json a
watch --rev=2 a b
compaction 9
compaction 9
compaction 999
get a --rev=5
watch --rev=5 a
lock l echo locked
elect e me
endpoint health
endpoint status
member list
user list
role list
alarm list
auth status
nonsense
"""
WATCH_S = 1.5  # a watch goes on until it is ended
# What differs from one cluster to the next, or takes another time each time.
DIFFERENT = (
    (r"0xc[0-9a-f]+", "POINTER"),
    (r"client-[0-9a-f-]{36}", "CLIENT"),
    (r'"(cluster_id|member_id|raft_term)":\d+', r'"\1":…'),
    (r'"Lease" : [1-9]\d*', '"Lease" : …'),
    (r"\b[0-9a-f]{13,16}\b", "NUMBER"),
    (r"\d\.\d+\.\d+, [\d.]+ \w+, (\w+, \w+), \d+, \d+, \d+, ", r"VERSION, SIZE, \1, INDEXES"),
    (r'"(ClusterID|MemberID|RaftTerm)" : \d+', r'"\1" : …'),
    (r"127\.0\.\d\.1:\d+", "ENDPOINT"),
    (r"\b\d+(\.\d+)?(ms|µs|s)\b", "TIME"),
    (r'"ts":"[^"]+"', '"ts":…'),
    (r"remaining\(\d+s\)", "remaining(…)"),
)


class Side:
    def __init__(self, endpoint: str):
        self.endpoint, self.lease = endpoint, ""

    def run(self, command: str) -> str:
        """Exit code, output and errors, as far as they can be the same."""
        words, _, given = command.partition(" << ")
        argv = ["etcdctl", f"--endpoints={self.endpoint}", *re.findall(r'""|\S+', words.replace("LEASE", self.lease))]
        argv = ["" if word == '""' else word for word in argv]
        if argv[2] in ("watch", "elect"):
            argv = ["timeout", "-s", "INT", str(WATCH_S), *argv]
        environment = {**os.environ, "ETCDCTL_API": "3"}
        done = subprocess.run(
            argv, input=given.replace(r"\n", "\n"), capture_output=True, text=True, env=environment, check=False
        )
        text = f"{done.returncode}\n{done.stdout}{done.stderr}"
        if granted := re.search(r"lease (\w+) granted", text):
            self.lease = granted[1]
        for pattern, same in DIFFERENT:
            text = re.sub(pattern, same, text, flags=re.MULTILINE)
        return text

    def run_all(self) -> list[tuple[str, str]]:
        """Each command with what it printed. Some commands occur twice."""
        return [(command, self.run(command)) for command in COMMANDS.strip().split("\n")]


@pytest.fixture
def etcd(tmp_path: Path) -> Iterator[Side]:
    urls = [f"--listen-client-urls=http://{ETCD}", f"--advertise-client-urls=http://{ETCD}"]
    urls += [f"--listen-peer-urls={PEER}", f"--initial-advertise-peer-urls={PEER}", f"--initial-cluster=n1={PEER}"]
    with (tmp_path / "log").open("w") as log:
        server = subprocess.Popen(["etcd", "--name=n1", f"--data-dir={tmp_path}/etcd", *urls], stdout=log, stderr=log)
        side = Side(ETCD)
        eventually("etcd is healthy", lambda: side.run("endpoint health").startswith("0"), 30)
        yield side
        server.kill()
        server.wait()


@pytest.fixture
def food() -> Iterator[Side]:
    with Cluster(1, 19_990) as cluster:
        cluster.promote("n1", 60)
        with gateways(cluster) as opened:
            yield Side(opened["n1"].endpoint)


def test_etcdctl_prints_the_same(etcd: Side, food: Side) -> None:
    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(Side.run_all, (food, etcd))
    pairs = zip(ours, theirs, strict=True)
    different = [f"{name}\n--- food {our}\n--- etcd {their}" for (name, our), (_, their) in pairs if our != their]
    assert not different, "\n".join(different)


@only_long  # tests/run installs tooz only then
def test_toozs_own_tests_have_the_same_results(etcd: Side, food: Side) -> None:
    (url,) = re.findall(r"`backend_url = (\S+)`", (ROOT / "food" / "gateway" / "README.md").read_text())

    def run(side: Side) -> str:
        """How many tests ran, whether all passed, and how many were skipped."""
        environment = os.environ | {"TOOZ_TEST_URL": url.replace("127.0.0.1:2379", side.endpoint)}
        argv = [sys.executable, "-m", "unittest", "tooz.tests.test_coordination"]
        done = subprocess.run(argv, capture_output=True, text=True, env=environment, check=False)
        assert done.returncode == 0, done.stderr
        return " ".join(re.findall(r"^(?:Ran \d+ tests|OK.*)", done.stderr, re.MULTILINE))

    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(run, (food, etcd))
    print(ours)
    assert ours == theirs
