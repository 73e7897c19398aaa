"""Differential tests against a real etcd: etcdctl prints the same output, and tooz's tests have the same results."""

from __future__ import annotations

import http.client
import os
import re
import ssl
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryFile

from processes.gateway import real_etcd
from support.certificates import issue
from support.daemons import serving
from support.gateways import COMMAND_TIMEOUT, ETCDCTL_ENVIRONMENT, Gateway, etcd_program, gateway_of, tls_options
from support.marks import only_long, only_release
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S, eventually

FOOD_TLS_PORT = 23_795

# Each line is a command, with its standard input after `<<`. LEASE is the most recently granted lease.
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
# ROOT and ALICE log in. CLIENT has a certificate with the common name `client`. These watches end by themselves.
WITH_USERS = r"""
ROOT get a
auth disable
auth enable
user add root:secret
role add root
user grant-role root root
user add alice:secret
user add alice:again
user add client --no-password
user add bob --interactive=false << secret\n
user add :secret
user get nobody
user delete nobody
user passwd nobody --interactive=false << secret\n
user grant-role alice nothing
user grant-role nobody root
user revoke-role alice root
role add app
role add app
role add ""
role get nothing
role delete nothing
role grant-permission nothing read a
role grant-permission app readwrite app/ --prefix
role grant-permission app write seen
role grant-permission app read seen
role grant-permission app write drop/a drop/z
role grant-permission app read z --from-key
role grant-permission app read b a
role revoke-permission app b a
role revoke-permission app absent
role add all
role grant-permission all read "" --prefix
role get all
role get app
role get app -w json
role get root
role list
user grant-role alice app
user grant-role alice app
user grant-role client app
user grant-role bob all
user get alice --detail
user list
auth enable
get a
user list
lease grant 100
member list
endpoint health
--user= watch a
--user=alice:wrong get a
--user=nobody:secret get a
--user=client:secret get a
ROOT auth status
ROOT auth enable
ROOT user delete root
ROOT user revoke-role root root
ROOT role delete root
ROOT put seen 1
ALICE put app/a 1
ALICE get app/ --prefix
ALICE get app --prefix
ALICE put seen 2
ALICE put drop/b 1
ALICE put drop/b 2 --prev-kv
ALICE del drop/b --prev-kv
ALICE txn << value("seen") = "1"\n\nput app/a 2\n\n\n
ALICE txn << value("seen") = "1"\n\nput app/a 3\n\nput seen 3\n\n
ALICE watch --rev=2 --prefix app/ -- false
ALICE watch a
ALICE lock app/lock echo locked
ALICE lock lock echo locked
ALICE lease grant 100
ALICE put app/leased 1 --lease=LEASE
ALICE lease timetolive LEASE --keys
ALICE lease keep-alive --once LEASE
ROOT put leased 1 --lease=LEASE
ALICE lease timetolive LEASE
ALICE lease timetolive --keys LEASE
ALICE lease keep-alive LEASE --once
ALICE lease revoke LEASE
ROOT lease revoke LEASE
ALICE endpoint health
ALICE endpoint status
ALICE member list
ALICE compaction 2
ALICE auth status
ALICE user get alice --detail
ALICE user get root
ALICE role get all
ALICE user passwd alice --interactive=false << mine\n
ALICE auth disable
CLIENT put app/b 1
CLIENT put b 1
CLIENT --user=bob:secret get seen
ROOT role revoke-permission app app/ --prefix
CLIENT put app/b 2
ROOT role delete all
ROOT user get bob
ROOT user passwd alice --interactive=false << another\n
ALICE get seen
--user=alice:another get seen
ROOT user delete bob
"""
DENIED, NO_USER = "etcdserver: permission denied", "etcdserver: user name is empty"
# What food prints where it differs on purpose. The gateway's page lists these.
KEPT = {
    "lease grant 100": NO_USER,
    "member list": NO_USER,
    "--user=client:secret get a": "authentication failed, invalid user ID or password",
    "ALICE lease keep-alive LEASE --once": DENIED,
    "ALICE compaction 2": DENIED,
}
KEPT_FROM_3_4 = {
    "role grant-permission app read b a": "invalid auth management",
    "role revoke-permission app b a": "permission is not granted to the role",
    "ALICE lease timetolive --keys LEASE": DENIED,
}
# Two identical failures would prove nothing.
SAME = {
    "--user= watch a": NO_USER,
    "ALICE watch a": DENIED,
    "ALICE watch --rev=2 --prefix app/ -- false": "PUT\napp/a",
    "ALICE lock app/lock echo locked": "0\nlocked",
    "CLIENT put app/b 1": "0\nOK",
    "CLIENT put app/b 2": DENIED,
}
WATCH_S = 0.3  # a watch never exits, so it is stopped this long after its first output
COMPACTED = "watch --rev=5 a"  # which ends by itself
# Output that varies between clusters or between runs.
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
    def __init__(self, endpoint: str, with_tls: str, certificates: Path):
        self.endpoint, self.with_tls, self.certificates, self.lease = endpoint, with_tls, certificates, ""

    def run(self, command: str) -> str:
        """Run etcdctl, and return its exit code, output and errors with the varying parts normalized."""
        words, _, given = command.partition(" << ")
        words = re.sub("ROOT|ALICE", lambda name: f"--user={name[0].lower()}:secret", words)
        where = f"https://{self.with_tls}" if "CLIENT" in words else self.endpoint
        words = words.replace("CLIENT", "--cacert=ca.pem --cert=client.pem --key=client.key")
        argv = [
            etcd_program("etcdctl"),
            COMMAND_TIMEOUT,
            f"--endpoints={where}",
            *re.findall(r'""|\S+', words.replace("LEASE", self.lease)),
        ]
        argv = ["" if word == '""' else word for word in argv]
        with TemporaryFile("w+") as out:
            files = {"stdin": subprocess.PIPE, "stdout": out, "stderr": subprocess.PIPE}
            process = subprocess.Popen(
                argv, text=True, env=os.environ | ETCDCTL_ENVIRONMENT, cwd=self.certificates, **files
            )
            if argv[3] in ("watch", "elect") and command != COMPACTED:
                eventually(command, lambda: os.fstat(out.fileno()).st_size or process.poll() is not None)
                time.sleep(WATCH_S)
                process.terminate()
            _, errors = process.communicate(given.replace(r"\n", "\n"))
            out.seek(0)
            text = f"{process.returncode}\n{out.read()}{errors}"
        if granted := re.search(r"lease (\w+) granted", text):
            self.lease = granted[1]
        for pattern, same in DIFFERENT:
            text = re.sub(pattern, same, text, flags=re.MULTILINE)
        return text

    def run_all(self, commands: str) -> list[tuple[str, str]]:
        """Run each command, and return (command, output) pairs. Some commands occur twice."""
        return [(command, self.run(command)) for command in commands.strip().split("\n")]

    def request(self, verb: str, path: str, body: str | None = None) -> tuple[int, str]:
        """Send a JSON request with the certificate of `client`, and return the status and body."""
        tls = ssl.create_default_context(cafile=self.certificates / "ca.pem")
        tls.load_cert_chain(self.certificates / "client.pem", self.certificates / "client.key")
        with closing(http.client.HTTPSConnection(self.with_tls, timeout=HANG_TIMEOUT_S, context=tls)) as connection:
            connection.request(verb, path, body)
            response = connection.getresponse()
            return response.status, response.read().decode()


@contextmanager
def sides(directory: Path, with_tls: bool = False) -> Iterator[tuple[Side, Side]]:
    """Run food and etcd, and yield them in that order."""
    with serving(1) as cluster, ExitStack() as stack:
        node = cluster["n1"]
        gateway = stack.enter_context(gateway_of(node))
        food = Side(gateway.endpoint, f"{node.address}:{FOOD_TLS_PORT}", directory)
        if with_tls:
            issue(directory, f"{node.address},IP:{real_etcd.HOST}")
            options = *tls_options(directory), "--local=certificate"
            stack.enter_context(closing(Gateway.beside(node, *options, port=FOOD_TLS_PORT)))
            eventually("the port with TLS", lambda: food.run("CLIENT endpoint health").startswith("0"))
        stack.enter_context(real_etcd.running(directory, with_tls))
        yield food, Side(real_etcd.PLAIN, real_etcd.WITH_TLS, directory)


def compare(food: Side, etcd: Side, commands: str, kept: Collection[str] = ()) -> dict[str, str]:
    """Assert that food and etcd print the same, except for the commands in `kept`.

    Return food's last output for each command.
    """
    with ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(lambda side: side.run_all(commands), (food, etcd))
    pairs = (pair for pair in zip(ours, theirs, strict=True) if pair[0][0] not in kept)
    different = [f"{name}\n--- food {our}\n--- etcd {their}" for (name, our), (_, their) in pairs if our != their]
    assert not different, "\n".join(different)
    return dict(ours)


@only_long
def test_etcdctl_prints_the_same(tmp_path: Path) -> None:
    with sides(tmp_path) as (food, etcd):
        compare(food, etcd, COMMANDS)


@only_long  # each login costs a hash
def test_etcdctl_prints_the_same_with_users(tmp_path: Path) -> None:
    with sides(tmp_path, with_tls=True) as (food, etcd):
        is_3_4 = '"etcdserver":"3.4.' in etcd.request("GET", "/version")[1]  # whose etcdctl has no `auth status`
        kept = KEPT | (KEPT_FROM_3_4 if is_3_4 else {"ALICE auth status": "Authentication Status: true"})
        printed = compare(food, etcd, WITH_USERS, kept)
        for command, text in (kept | SAME).items():
            assert text in printed[command], command
        body = '{"key": "c2Vlbg=="}'  # seen, which `client` may only read
        assert [food.request("POST", f"/v3/kv/{call}", body)[0] for call in ("range", "put")] == [200, 403]
        status, text = etcd.request("POST", "/v3/kv/range", body)
    assert status == 400 and "CommonName of client" in text


@only_release  # tests/run installs tooz only then
def test_toozs_own_tests_have_the_same_results(tmp_path: Path) -> None:
    (url,) = re.findall(r"`backend_url = (\S+)`", (ROOT / "deploy/handbook/guides/replace-etcd.md").read_text())

    def run(side: Side) -> str:
        """Run tooz's tests, and summarize how many ran, whether all passed, and how many were skipped."""
        environment = os.environ | {"TOOZ_TEST_URL": url.replace("127.0.0.1:2379", side.endpoint)}
        argv = [sys.executable, "-m", "unittest", "tooz.tests.test_coordination"]
        done = subprocess.run(argv, capture_output=True, text=True, env=environment, check=False)
        assert done.returncode == 0, done.stderr
        return " ".join(re.findall(r"^(?:Ran \d+ tests|OK.*)", done.stderr, re.MULTILINE))

    with sides(tmp_path) as both, ThreadPoolExecutor() as threads:
        ours, theirs = threads.map(run, both)
    print(ours)
    assert ours == theirs
