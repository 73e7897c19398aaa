"""Threads in several processes that move amounts between accounts with `transact`, while mirrors check the total.

As a program, `bank.py NAME` is one such process. It imports only food, so that it can run on a lab's host. For each
line on its standard input, it waits until every thread has made further transfers, and prints a JSON report. Each
transfer also counts itself in the store, which shows whether one was lost or executed twice.
"""

import json
import random
import subprocess
import sys
import threading
import time
import traceback
from contextlib import ExitStack, contextmanager
from functools import partial

from food import Client

PROCESSES, THREADS, ACCOUNTS, BALANCE = 4, 8, 4, 1_000
TOTAL = ACCOUNTS * BALANCE
TRANSFERS = 3  # by every thread, before each report
TIMEOUT_S = 120


class Teller(threading.Thread):
    def __init__(self, food, name, errors):
        super().__init__(name=name, daemon=True)
        self.food, self.errors, self.is_stopped = food, errors, False
        self.transfers = self.tries = self.tries_max = 0

    def transfer(self, source, target, tx):
        self.tries += 1
        balance = int(tx.get(source).text)
        amount = random.randint(0, balance)
        tx.put(source, str(balance - amount))
        tx.put(target, str(int(tx.get(target).text) + amount))
        counted = tx.get(f"bank/count/{self.name}")
        assert (int(counted.text) if counted else 0) == self.transfers, "a transfer was lost, or executed twice"
        tx.put(f"bank/count/{self.name}", str(self.transfers + 1))

    def run(self):
        try:
            while not self.is_stopped:
                before = self.tries
                accounts = (f"bank/account/{number}" for number in random.sample(range(ACCOUNTS), 2))
                self.food.transact(partial(self.transfer, *accounts))
                self.transfers += 1
                self.tries_max = max(self.tries_max, self.tries - before)
        except Exception:  # a thread cannot fail the test, so the test checks this list
            self.errors.append(traceback.format_exc())


def main(name):
    errors, totals = [], []
    with Client(timeout_s=TIMEOUT_S) as food, food.mirror("bank/account/", int) as mirror:
        summing = threading.Thread(target=lambda: totals.extend(sum(one.values()) for one in mirror.states()))
        tellers = [Teller(food, f"{name}-{number}", errors) for number in range(THREADS)]
        for thread in (summing, *tellers):
            thread.start()
        for _ in sys.stdin:
            goals, until_s = [teller.transfers + TRANSFERS for teller in tellers], time.monotonic() + TIMEOUT_S
            while (starved := [t.name for t, goal in zip(tellers, goals, strict=True) if t.transfers < goal]) and (
                not errors and time.monotonic() < until_s
            ):
                time.sleep(0.05)
            revision = food.revision()
            report = {
                "errors": errors,
                "starved": starved,
                "is_mirror_current": mirror.wait(lambda _, revision=revision: mirror.revision >= revision, TIMEOUT_S),
                "totals": sorted({*totals[:], sum(int(item.text) for item in food.range("bank/account/"))}),
                "states": len(totals),
                "transfers": [teller.transfers for teller in tellers],
                "tries": sum(teller.tries for teller in tellers),
                "tries_max": max(teller.tries_max for teller in tellers),
            }
            print(json.dumps(report), flush=True)
        for teller in tellers:
            teller.is_stopped = True
        for teller in tellers:
            teller.join()
    summing.join()
    return 1 if errors or {*totals} != {TOTAL} else 0


@contextmanager
def running(argv, put, start=subprocess.Popen, **options):
    """Open the accounts with `put`, and run the processes. Provide a function that checks them, and returns figures."""

    def check():
        for process in processes:
            print(file=process.stdin, flush=True)
        reports = [json.loads(process.stdout.readline()) for process in processes]
        for report in reports:
            assert not report["errors"] and not report["starved"], report
            assert report["totals"] == [TOTAL] and report["is_mirror_current"] and report["states"], report
        transfers = [count for report in reports for count in report["transfers"]]
        return {
            "transfers of the slowest thread": min(transfers),
            "transfers of the fastest thread": max(transfers),
            "tries for each transfer": round(sum(report["tries"] for report in reports) / sum(transfers), 2),
            "the most tries of a transfer": max(report["tries_max"] for report in reports),
        }

    for number in range(ACCOUNTS):
        put(f"bank/account/{number}", str(BALANCE))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with ExitStack() as stack:
        processes = []
        for number in range(PROCESSES):
            processes.append(stack.enter_context(start([*map(str, argv), f"p{number}"], **pipes, **options)))
            stack.callback(processes[-1].kill)
        yield check
        for process in processes:
            process.stdin.close()
        assert [process.wait(TIMEOUT_S) for process in processes] == [0] * PROCESSES


if __name__ == "__main__":
    sys.exit(main(sys.argv[1]))
