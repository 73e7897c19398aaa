"""The coordination commands of foodctl: watch, txn, lease, lock and elect."""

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

LOCK_POLL_S = 0.2  # how often the lock is checked while the command runs
GRACE_S = 5.0  # time for the command to exit after SIGTERM
# If the lease cannot be renewed, stop the command this long before expiry (at most a fifth of the TTL). The command
# gets two thirds of that time to exit, so it has exited before another machine acquires the lock.
STOP_MARGIN_S = 1.5
EXIT_POLL_S = 0.02  # how often to check whether the command has exited
TARGETS = ("value", "revision", "created", "version", "lease")
CONDITION = f"a condition must be 'KEY absent', 'KEY exists' or 'KEY {'|'.join(TARGETS)} =|!=|<|> OPERAND'"
OPERATION = "an operation must be 'put KEY VALUE [LEASE]', 'del KEY' or 'get KEY'"


def do_watch(options: argparse.Namespace) -> int:
    with make_client(options) as client, suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to stop
        events = client.watch(
            argument_bytes(options.prefix),
            start=argument_bytes(options.start),
            end=None if options.end is None else argument_bytes(options.end),
            after=options.after,
            cluster=options.cluster,
            exact=options.exact,
        )
        for event in islice(events, options.count):
            print_result(options, _format_event(event), _as_fields(event))
            sys.stdout.flush()
    return 0


def _format_event(event: Event) -> str:
    what = "deleted" if event.value is None else f"= {display_text(event.value)}"
    return f"{event.revision}  {display_text(event.key)} {what}"


def _as_fields(event: Event) -> dict[str, Any]:
    value = {"value": None} if event.value is None else json_field("value", event.value)
    where = {"after": event.after, "cluster": event.cluster}
    return {**json_field("key", event.key), **value, "revision": event.revision, **where}


# --- txn ---


def do_txn(options: argparse.Namespace) -> int:
    when = [_parse_condition(text) for text in options.when]
    then, otherwise = ([_parse_operation(text) for text in texts] for texts in (options.then, options.otherwise))
    with make_client(options) as client:
        done = client.txn(when, then, otherwise)
    ran = then if done else otherwise
    answers = [_result_fields(op, answer) for op, answer in zip(ran, done.answers or [], strict=False)]
    lines = [f"revision {done.revision}; {'the conditions hold' if done else 'a condition does not hold'}"]
    lines += [", ".join(f"{name} {value}" for name, value in answer.items()) for answer in answers]
    print_result(options, lines, {"succeeded": bool(done), "revision": done.revision, "answers": answers})
    return 0 if done else COMPARE


def _parse_condition(text: str) -> Condition:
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


def _parse_operation(text: str) -> Operation:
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


def _result_fields(op: Operation, answer: Any) -> dict[str, Any]:
    """Convert the result of one transaction operation to JSON fields."""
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
        raise LeaseLost(f"lease {options.lease} does not exist: it may have expired or been revoked")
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
            _interrupt_on_sigterm(),
            client.lock(argument_bytes(options.key), lease, _holder_name(options), options.wait) as term,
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
    with make_client(options) as client, client.lease(options.ttl) as lease, _interrupt_on_sigterm():
        while True:
            try:
                for term in client.elect(argument_bytes(options.key), _holder_name(options), lease):
                    code = _run(options, term, lease)
                    if code is not None:
                        return code
                    warn(f"{options.key}: this process is no longer elected leader; campaigning again")
                    with suppress(LeaseLost):
                        term.end()  # the lease may be renewed at the last moment
            # No primary is serving, so no other candidate can take over either.
            except (OutcomeUnknown, Unavailable) as error:
                warn(f"{error}; campaigning again to be elected leader")


def _holder_name(options: argparse.Namespace) -> bytes:
    """Return the value to store in the lock key: --name, or else the host name and PID."""
    return argument_bytes(options.name or f"{os.uname().nodename}:{os.getpid()}")


def _refuse_late_options(options: argparse.Namespace) -> None:
    """Raise ValueError if an option follows the key in `foodctl lock` or `foodctl elect`.

    Everything after the key is the command to run. An option such as --wait would therefore be ignored while waiting
    for the lock, and then be run as a program.
    """
    if options.command and options.command[0].startswith("-") and options.command[0] != "--":
        raise ValueError(
            f"{options.command[0]} comes after the key, so it would be run as the command: put options before the key"
        )


def _run(options: argparse.Namespace, term: Term, lease: Lease) -> int | None:
    """Run the user's command during `term` (one holding of the lock), and return its exit code.

    If the lock is lost or its lease is about to expire, stop the command and return None. Without a command, hold the
    lock until Ctrl-C, and then return 0.
    """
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
    # If foodctl is killed, the lease is no longer renewed, so have the kernel terminate the command.
    argv = ["setpriv", "--pdeathsig", "TERM", "--", *command]
    process = subprocess.Popen(argv, env={**os.environ, "FOOD_TOKEN": str(term.token)})
    grace_s, margin_s = GRACE_S, min(STOP_MARGIN_S, lease.ttl_s / 5)
    try:
        while term.held and lease.remaining_s > margin_s:
            with suppress(subprocess.TimeoutExpired):
                code = process.wait(min(LOCK_POLL_S, max(0.0, lease.remaining_s - margin_s)))
                return code if code >= 0 else 128 - code  # shell convention for death by a signal
        grace_s = margin_s * 2 / 3
        return None
    finally:
        _terminate(process, grace_s)


def _terminate(process: subprocess.Popen[bytes], grace_s: float) -> None:
    """Terminate the command and its descendants with SIGTERM, and with SIGKILL after `grace_s`.

    Signals are deferred meanwhile, so that a second Ctrl-C cannot release the lock while the command runs.
    """
    with defer_signals(signal.SIGINT, signal.SIGTERM):
        family = _family([process.pid]) if process.poll() is None else []
        _send(signal.SIGTERM, family[:1])  # the command first: it may need its children to shut down cleanly
        others, deadline = family[1:], time.monotonic() + grace_s
        while (process.poll() is None or any(map(_is_running, family))) and time.monotonic() < deadline:
            if process.poll() is not None or time.monotonic() > deadline - grace_s / 2:
                _send(signal.SIGTERM, others)
                others = []
            time.sleep(EXIT_POLL_S)
        if late := [*filter(_is_running, family)]:
            _send(signal.SIGKILL, _family(late))  # includes processes started during shutdown
        process.wait()


def _family(pids: list[int]) -> list[int]:
    """Return the given PIDs followed by all their descendants, which must not outlive the lock either."""
    parents: dict[int, int] = {}
    for path in glob.glob("/proc/[0-9]*/stat"):
        with suppress(OSError), open(path, "rb") as file:
            parents[int(path.split("/")[2])] = int(file.read().rpartition(b")")[2].split()[1])
    family = [*pids]
    for member in family:  # the list grows during iteration
        family += [child for child, parent in parents.items() if parent == member]
    return family


def _send(number: signal.Signals, pids: Iterable[int]) -> None:
    for pid in pids:
        with suppress(OSError):  # the process has exited
            os.kill(pid, number)


def _is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as file:
            return file.read().rpartition(b")")[2].split()[0] != b"Z"
    except OSError:
        return False


@contextmanager
def _interrupt_on_sigterm() -> Iterator[None]:
    """Treat SIGTERM like Ctrl-C within the block, so that the command stops before the lock is released."""
    before = signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)
