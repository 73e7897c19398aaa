"""`foodctl restore --rev` brings back 100,000 deleted keys on the default setup, under load and through faults."""

import re
import subprocess
import time

import pytest
from cluster.takeovers import wait_takeover_ready
from lab import packages
from support.marks import only_long
from support.paths import ROOT

pytestmark = [pytest.mark.cluster, only_long]

HOME = "/var/lib/food/undo"  # on the node's own disk in the lab, too
KEYS, TRANSACTIONS = 100_000, 98
PYTHON = "env", f"--chdir={HOME}", f"PYTHONPATH={ROOT}", packages.PYTHON, "-c"
FILL = f"""
from food import Client, Put
with Client(timeout_s=60) as food:
    for first in range(0, {KEYS}, 1000):
        food.txn(then=[Put(f"app/{{n:06}}", f"{{n:0100}}") for n in range(first, first + 1000)])
    food.txn(then=[Put(key, "") for key in ("app", "app0", "app.", "other/revoked")])
    print(food.revision())
"""
# Runs foodctl, which says "paused" before the given call of a function, and then waits for a line of input.
PAUSED = """
import itertools, os, pkgutil, sys
from food.foodctl.command_line import main
owner, name, number = pkgutil.resolve_name(sys.argv[1]), sys.argv[2], int(sys.argv[3])
calls, real = itertools.count(1), getattr(owner, name)
def paused(*args):
    if next(calls) == number:
        print("paused", flush=True)
        sys.stdin.readline() or os._exit(137)
    return real(*args)
setattr(owner, name, paused)
sys.exit(main(sys.argv[4:]))
"""
SAVE, TXN = ("food.foodctl.backups.replace_saved:SavedFile", "write_prefix"), ("food:Client", "txn")


class Mistake:
    """A prefix that was deleted, and a key of another application that was deleted on purpose afterward."""

    def __init__(self, cluster):
        self.cluster = cluster
        for node in cluster.hosts:
            cluster.sh(node, f"mkdir -p {HOME}")
        revision = cluster.lab.run("n1", [*PYTHON, FILL], timeout_s=120).stdout.strip()
        self.command = "restore", "--yes", "--rev", revision, "--prefix", "app/"
        self.whole = self.digest()
        cluster.sh("n1", "foodctl del --prefix app/; foodctl del other/revoked")
        self.others = self.other_keys()

    def digest(self):
        return self.cluster.sh(self.cluster.primary(), "foodctl get --prefix app/ | sha256sum")

    def count(self):
        return int(self.cluster.foodctl("list", "--count", "app/", node=self.cluster.primary(), code=0).out)

    def other_keys(self):
        """Return the neighbors of the prefix and the other application's keys, with their revisions."""
        listings = ("--from app --to app/", "--from app0 --to app1", "other/")
        return self.cluster.sh(self.cluster.primary(), "; ".join(f"foodctl list {one}" for one in listings))

    def start(self, node, function, call):
        argv = [*PYTHON, PAUSED, *function, str(call), *self.command]
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        process = self.cluster.lab.popen(node, argv, text=True, **pipes)
        assert process.stdout.readline() == "paused\n", process.communicate()
        return process

    def finish(self, node):
        printed = self.cluster.sh(node, f"cd {HOME}; foodctl {' '.join(self.command)}", timeout_s=120)
        self.assert_restored()
        return printed

    def assert_restored(self):
        assert self.digest() == self.whole and self.other_keys() == self.others

    def undo(self, node, printed):
        (command,) = {*re.findall(r"undo .*?: (foodctl restore .*)", printed)}
        self.cluster.sh(node, f"cd {HOME}; {command} --yes", timeout_s=120)
        assert self.count() == 0 and self.other_keys() == self.others


@pytest.fixture
def mistake(ready_pair):
    yield Mistake(ready_pair)
    ready_pair.repair()
    for node in ready_pair.hosts:
        ready_pair.sh(node, f"rm -r {HOME}")
    ready_pair.empty_store()


def test_deleted_prefix_comes_back_even_if_foodctl_is_killed_at_any_step(mistake, figures):
    pair = mistake.cluster
    with pair.load("--shared") as load:
        started = time.monotonic()
        printed = pair.sh("n1", f"cd {HOME}; foodctl {' '.join(mistake.command)}")
        figures(f"restore --rev of {KEYS:,} keys under load", round(time.monotonic() - started, 1), "s")
        mistake.assert_restored()
        mistake.undo("n1", printed.splitlines()[-1])
        for function, call in ((SAVE, 1), (SAVE, 2), (TXN, 1)):
            mistake.start("n1", function, call).communicate("")
            assert mistake.count() == 0

        _, printed = mistake.start("n1", TXN, TRANSACTIONS).communicate("")
        assert 0 < mistake.count() < KEYS
        mistake.undo("n1", printed)

        _, printed = mistake.start("n1", TXN, 2).communicate("")
        assert 0 < mistake.count() < KEYS
        load.stop_and_check()
    pair.foodctl("compact", pair.wait_status(pair.primary())["revision"], code=0)
    mistake.finish("n1")
    mistake.undo("n1", printed)


def test_deleted_prefix_comes_back_through_the_loss_of_either_node(mistake):
    pair = mistake.cluster
    old, (node,) = pair.primary(), pair.backups()
    with pair.load("--shared") as load:
        process = mistake.start(node, TXN, TRANSACTIONS // 3)
        print(file=process.stdin, flush=True)
        pair.lab.kill(old)
        printed, _ = process.communicate()
        assert process.returncode == 0 and pair.wait_primary_not(old) == node
        mistake.assert_restored()
        mistake.undo(node, printed)
        pair.repair()
        wait_takeover_ready(pair)

        node = pair.primary()  # this time, foodctl is lost with it
        process = mistake.start(node, TXN, TRANSACTIONS // 3)
        pair.lab.kill(node)
        _, printed = process.communicate()
        pair.wait_primary_not(node)
        assert 0 < mistake.count() < KEYS
        pair.repair()
        mistake.finish(node)
        mistake.undo(node, printed)
        load.stop_and_check()
    pair.assert_converged()
