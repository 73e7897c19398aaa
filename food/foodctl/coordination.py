"""The commands with which scripts coordinate: watch, txn, lease, lock and elect."""

from __future__ import annotations

import argparse
import glob
import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import islice
from typing import Any, cast

from food.client.conditions import Condition, absent
from food.client.errors import LeaseLost, OutcomeUnknown, Unavailable
from food.client.leases import Lease, Term
from food.client.listing import Event, Item
from food.client.text import display_text
from food.client.transaction import Delete, Get, Operation, Put
from food.foodctl.backups.file import json_field
from food.foodctl.interface import COMPARE, argument_bytes, defer_signals, make_client, print_result
from food.foodctl.messages import warn
from food.foodctl.quoting import split_arguments
from food.shared.plurals import pluralize

LOOK_S = 0.2  # at a lock while its command runs
GRACE_S = 5.0  # for a command to end after SIGTERM
# If the lease cannot be renewed, the command is ended so long before the lease ends, or a fifth of a short one's time.
# It has two thirds of that to end, so it has ended when another machine gets the lock.
END_BEFORE_S = 1.5
END_LOOK_S = 0.02  # whether it has ended
TARGETS = ("value", "revision", "created", "version", "lease")
CONDITION = f"a condition is 'KEY absent', 'KEY exists' or 'KEY {'|'.join(TARGETS)} =|!=|<|> WHAT'"
OPERATION = "an operation is 'put KEY VALUE [LEASE]', 'del KEY' or 'get KEY'"


def do_watch(options: argparse.Namespace) -> int:
    with make_client(options) as client, suppress(KeyboardInterrupt):  # Ctrl-C is the usual end
        events = client.watch(
            argument_bytes(options.prefix),
            start=argument_bytes(options.start),
            end=None if options.end is None else argument_bytes(options.end),
            after=options.after,
            cluster=options.cluster,
            exact=options.exact,
        )
        for event in islice(events, options.count):
            print_result(options, _told(event), _as_fields(event))
            sys.stdout.flush()
    return 0


def _told(event: Event) -> str:
    what = "deleted" if event.value is None else f"= {display_text(event.value)}"
    return f"{event.revision}  {display_text(event.key)} {what}"


def _as_fields(event: Event) -> dict[str, Any]:
    value = {"value": None} if event.value is None else json_field("value", event.value)
    where = {"after": event.after, "cluster": event.cluster}
    return {**json_field("key", event.key), **value, "revision": event.revision, **where}


# --- txn ---


def do_txn(options: argparse.Namespace) -> int:
    when = [_condition(text) for text in options.when]
    then, otherwise = ([_operation(text) for text in texts] for texts in (options.then, options.otherwise))
    with make_client(options) as client:
        done = client.txn(when, then, otherwise)
    ran = then if done else otherwise
    answers = [_answer(op, answer) for op, answer in zip(ran, done.answers or [], strict=False)]
    lines = [f"revision {done.revision}; {'the conditions hold' if done else 'a condition does not hold'}"]
    lines += [", ".join(f"{name} {value}" for name, value in answer.items()) for answer in answers]
    print_result(options, lines, {"succeeded": bool(done), "revision": done.revision, "answers": answers})
    return 0 if done else COMPARE


def _condition(text: str) -> Condition:
    match split_arguments(text):
        case [key, "absent"]:
            return absent(argument_bytes(key))
        case [key, "exists"]:
            return Condition(argument_bytes(key), "revision", ">", 0)
        case [key, "value" as target, "=" | "!=" | "<" | ">" as relation, operand]:
            return Condition(argument_bytes(key), cast(Any, target), cast(Any, relation), argument_bytes(operand))
        case [key, target, "=" | "!=" | "<" | ">" as relation, operand] if (
            target in TARGETS and operand.removeprefix("-" * (target == "lease")).isdecimal()
        ):
            return Condition(argument_bytes(key), cast(Any, target), cast(Any, relation), int(operand))
    raise ValueError(f"--if {text!r}: {CONDITION}")


def _operation(text: str) -> Operation:
    match split_arguments(text):
        case ["put", key, value]:
            return Put(argument_bytes(key), argument_bytes(value))
        case ["put", key, value, lease] if lease.removeprefix("-").isdecimal():
            return Put(argument_bytes(key), argument_bytes(value), int(lease))
        case ["del", key]:
            return Delete(argument_bytes(key))
        case ["get", key]:
            return Get(argument_bytes(key))
    raise ValueError(f"{text!r}: {OPERATION}")


def _answer(op: Operation, answer: Any) -> dict[str, Any]:
    match op, answer:
        case Put(), revision:
            return {"revision": revision}
        case Delete(), count:
            return {"deleted": count}
        case Get(), Item() as item:
            return {**json_field("key", item.key), **json_field("value", item.value), "revision": item.revision}
    return {**json_field("key", cast(bytes, op.key)), "value": None}


# --- Leases ---


def do_lease_grant(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        number = client.grant(options.seconds)
    print_result(options, str(number), {"lease": number})
    return 0


def do_lease_renew(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        ttl_s = client.renew(options.lease)
    print_result(options, f"{ttl_s:.15g} s from now", {"ttl_s": ttl_s})
    return 0


def do_lease_revoke(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        revision = client.revoke(options.lease)
    print_result(options, f"revision {revision}", {"revision": revision})
    return 0


def do_lease_show(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        info = client.lease_info(options.lease)
    if info is None:
        raise LeaseLost(f"lease {options.lease} does not exist, or has ended")
    keys = [display_text(key) for key in info.keys]
    print_result(
        options,
        [f"{info.remaining_s:.1f} of {info.ttl_s:.15g} s left; {pluralize(len(keys), 'key', grouped=False)}", *keys],
        {"remaining_s": info.remaining_s, "ttl_s": info.ttl_s, "keys": [json_field("key", key) for key in info.keys]},
    )
    return 0


def do_lease_list(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        numbers = client.leases()
    if options.output == "json":
        print(json.dumps(numbers))
    else:
        print("".join(f"{number}\n" for number in numbers), end="")
    return 0


# --- Locks ---


def do_lock(options: argparse.Namespace) -> int:
    _refuse_late_options(options)
    with make_client(options) as client, client.lease(options.ttl) as lease:
        with (
            _ending_after_sigterm(),
            client.lock(argument_bytes(options.key), lease, _name(options), options.wait) as term,
        ):
            code = _run(options, term, lease)
        if code is None:
            raise LeaseLost(
                f"the lock {options.key} was lost, so the command was stopped. "
                f"If a failover caused this, raise --ttl, which is {options.ttl:g} s"
            )
        return code


def do_elect(options: argparse.Namespace) -> int:
    _refuse_late_options(options)
    with make_client(options) as client, client.lease(options.ttl) as lease, _ending_after_sigterm():
        while True:
            try:
                for term in client.elect(argument_bytes(options.key), _name(options), lease):
                    code = _run(options, term, lease)
                    if code is not None:
                        return code
                    warn(f"{options.key}: no longer elected; campaigning again")
                    with suppress(LeaseLost):
                        term.end()  # the lease may be renewed at the last moment
            except (OutcomeUnknown, Unavailable) as error:  # nobody serves: others would not take over either
                warn(f"{error}; campaigning again")


def _name(options: argparse.Namespace) -> bytes:
    return argument_bytes(options.name or f"{os.uname().nodename}:{os.getpid()}")


def _refuse_late_options(options: argparse.Namespace) -> None:
    """After the key, an option would be taken for the command, and only after the wait that it was meant to limit."""
    if options.command and options.command[0].startswith("-") and options.command[0] != "--":
        raise ValueError(f"{options.command[0]} would be run as the command: put options before the key")


def _run(options: argparse.Namespace, term: Term, lease: Lease) -> int | None:
    """Runs the command while the term goes on, and returns its exit code. None: the term was over first."""
    command = options.command[1:] if options.command[:1] == ["--"] else options.command
    if not command:
        try:  # whoever reads this line may interrupt at once
            print_result(
                options,
                f"{options.key}: held, token {term.token}",
                {**json_field("key", term.key), "token": term.token},
            )
            sys.stdout.flush()
            term.wait()
        except KeyboardInterrupt:
            return 0
        return None
    # If this process is killed, nobody renews the lease any more. So the kernel then ends the command.
    argv = ["setpriv", "--pdeathsig", "TERM", "--", *command]
    process = subprocess.Popen(argv, env={**os.environ, "FOOD_TOKEN": str(term.token)})
    grace_s, margin_s = GRACE_S, min(END_BEFORE_S, lease.ttl_s / 5)
    try:
        while term.held and lease.remaining_s > margin_s:
            with suppress(subprocess.TimeoutExpired):
                code = process.wait(min(LOOK_S, max(0.0, lease.remaining_s - margin_s)))
                return code if code >= 0 else 128 - code  # as shells do
        grace_s = margin_s * 2 / 3
        return None
    finally:
        _end(process, grace_s)


def _end(process: subprocess.Popen[bytes], grace_s: float) -> None:
    """Ends the command, unless it has ended. A second Ctrl-C must not free the lock before that."""
    with defer_signals(signal.SIGINT, signal.SIGTERM):
        family = _family([process.pid]) if process.poll() is None else []
        _send(signal.SIGTERM, family[:1])  # it may need what it has started, to end in order
        others, deadline = family[1:], time.monotonic() + grace_s
        while (process.poll() is None or any(map(_runs, family))) and time.monotonic() < deadline:
            if process.poll() is not None or time.monotonic() > deadline - grace_s / 2:
                _send(signal.SIGTERM, others)
                others = []
            time.sleep(END_LOOK_S)
        if late := [*filter(_runs, family)]:
            _send(signal.SIGKILL, _family(late))  # also what they have started to clean up
        process.wait()


def _family(pids: list[int]) -> list[int]:
    """The processes and all that they have started: when a script ends, its programs would go on without the lock."""
    parents: dict[int, int] = {}
    for path in glob.glob("/proc/[0-9]*/stat"):
        with suppress(OSError), open(path, "rb") as file:
            parents[int(path.split("/")[2])] = int(file.read().rpartition(b")")[2].split()[1])
    family = [*pids]
    for member in family:  # which grows meanwhile
        family += [child for child, parent in parents.items() if parent == member]
    return family


def _send(number: signal.Signals, pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(OSError):  # it has ended
            os.kill(pid, number)


def _runs(pid: int) -> bool:
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[0] != b"Z"
    except OSError:
        return False


@contextmanager
def _ending_after_sigterm() -> Iterator[None]:
    """SIGTERM does what Ctrl-C does: the command ends, and then the lock is free."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
