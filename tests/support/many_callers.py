"""many_callers.py threads|greenlets CALLERS TTL_S: a program whose callers share one blocking client and one lease.

It runs with the usual limit of 1,024 files, and prints "ready" once all callers have been served. Each caller then
keeps incrementing its own key under a lock, and reading it back, until standard input is closed. Some also watch. At
the end it prints a JSON report. It imports only food, so that it can run on a lab's host.
"""

import sys

if sys.argv[1] == "greenlets":
    from gevent import monkey

    monkey.patch_all()

import json
import os
import resource
import select
import threading
import time
import traceback

from food import Client

FILES = 1024
TIMEOUT_S = 120
PAUSE_S = 0.5
WATCHER_EVERY = 50


def call(number):
    key, count, revision = f"caller/{number}", 0, 0
    try:
        food.delete(key)
        while not is_stopping:
            began = time.monotonic()
            revision = food.cas(key, revision, str(count := count + 1))  # fails if a write was lost or doubled
            assert food.get(key) == (str(count).encode(), revision), "it got another caller's reply"
            if number % WATCHER_EVERY == 0:
                food.put("guarded", key, only_if=term)
                food.changes("quiet/", after=revision)
            longest_s[number] = max(longest_s.get(number, 0), time.monotonic() - began)
            served_at[number] = began
            time.sleep(PAUSE_S)
    except BaseException:  # an error in a thread would not fail the test, so it is recorded
        errors.append(traceback.format_exc())


def wait_until_all_are_served():
    since = time.monotonic()
    while not errors and sum(at > since for at in list(served_at.values())) < len(callers):
        time.sleep(0.05)


resource.setrlimit(resource.RLIMIT_NOFILE, (FILES, FILES))
errors, longest_s, served_at, files, is_stopping = [], {}, {}, 0, False
with Client(timeout_s=TIMEOUT_S) as food, food.lease(float(sys.argv[3])) as lease, food.lock("many", lease) as term:
    callers = [threading.Thread(target=call, args=[number]) for number in range(int(sys.argv[2]))]
    for caller in callers:
        caller.start()
    wait_until_all_are_served()
    print("ready", flush=True)
    while not select.select([0], [], [], 0.1)[0]:
        files = max(files, len(os.listdir("/proc/self/fd")))
    wait_until_all_are_served()
    is_stopping = True
    for caller in callers:
        caller.join()
    is_held = term.held and food.lease_info(lease) is not None
print(json.dumps({"errors": errors[:3], "held": is_held, "files": files, "longest_s": max(longest_s.values())}))
