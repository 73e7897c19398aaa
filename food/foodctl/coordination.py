"""The coordination commands of foodctl: watch, txn, lease, lock and elect."""

from __future__ import annotations

import argparse
import json
import math
import os
import signal
import time
from collections.abc import Sequence
from contextlib import suppress
from functools import partial
from importlib import import_module
from itertools import islice
from typing import TYPE_CHECKING, Any, cast

from food.client.client import Client
from food.client.conditions import Condition, absent
from food.client.defaults import TTL_S
from food.client.errors import FoodError, LeaseLost, OutcomeUnknown, Refused, Taken, Unavailable
from food.client.leases import Lease, Term, acquire, now_s
from food.client.listing import Event, Item
from food.client.text import display_text
from food.client.transaction import Delete, Get, Operation, Put
from food.conditions.refusals import Reason
from food.foodctl.arguments import (
    WAIT_S_MAX,
    Commands,
    add_all_option,
    duration,
    lease_id,
    optional_prefix,
    whole_number,
)
from food.foodctl.backups.file import json_field
from food.foodctl.data_text import format_value, format_word
from food.foodctl.interface import COMPARE, argument_bytes, make_client, print_result
from food.foodctl.lock.inheritance import Inheritance
from food.foodctl.messages import warn
from food.foodctl.quoting import split_arguments
from food.foodctl.stop_signals import interrupt_on_stop_signals
from food.shared.empty_arguments import not_empty
from food.shared.files.private_output import make_stdout_private
from food.shared.plurals import pluralize

if TYPE_CHECKING:
    from food.foodctl.lock.supervisor import SupervisedCommand

LOCK_POLL_S, LOCK_POLL_S_MIN = 0.2, 0.02  # how often the lock is checked while the command runs
RETRY_S = 0.5  # delay before a waiter tries again after an error
LEASE_CHECK_EVERY_S = 60.0  # how often a waiter checks that the key it waits for has a lease
# If the lease cannot be renewed, stop the command this long before expiry (at most a fifth of the TTL). The command
# gets two thirds of that time to exit, so it has exited before another machine acquires the lock.
STOP_MARGIN_S = 1.5
TTL_S_MAX = 10**10  # largest lease TTL; equals the servers' limit
TARGETS = ("value", "revision", "created", "version", "lease")
CONDITION = f"a condition must be 'KEY absent', 'KEY exists' or 'KEY {'|'.join(TARGETS)} =|!=|<|> OPERAND'"
OPERATION = "an operation must be 'put KEY VALUE [LEASE]', 'del KEY' or 'get KEY'"


def add_commands(commands: Commands) -> None:
    _add_watch(commands)
    _add_txn(commands)
    _add_lease(commands)
    _add_lock_and_elect(commands)


# --- watch ---


def _add_watch(commands: Commands) -> None:
    watch = commands.add(
        "watch", do_watch, "Prints each change to the keys as it happens.", example="settings/ --count 1"
    )
    key = watch.add_argument("prefix", nargs="?", help="watch only keys with this prefix (default: all keys)")
    add_all_option(watch, key, "watch all keys; an empty PREFIX needs this option")
    watch.add_argument(
        "--exact", action="store_true", help="treat the prefix argument as a single key, and watch only that key"
    )
    watch.add_argument("--from", dest="start", default="", metavar="KEY", help="start at this key")
    watch.add_argument("--to", dest="end", metavar="KEY", help="stop before this key")
    watch.add_argument(
        "--after",
        type=whole_number,
        metavar="REVISION",
        help="start with the changes after this revision (default: only new changes)",
    )
    watch.add_argument(
        "--cluster",
        type=not_empty,
        metavar="NAME",
        help="with --after: fail if the cluster has been re-created since that revision. NAME is the "
        "`cluster` field that -w json printed with that revision",
    )
    watch.add_argument("--count", type=whole_number, metavar="N", help="exit after N changes")


def do_watch(options: argparse.Namespace) -> int:
    make_stdout_private()
    prefix = optional_prefix(options)
    # Ctrl-C is the normal way to stop.
    with make_client(options, waits_for_restore=True) as client, suppress(KeyboardInterrupt):
        events = client.watch(
            prefix,
            start=argument_bytes(options.start),
            end=None if options.end is None else argument_bytes(options.end),
            after=options.after,
            cluster=options.cluster or "",
            exact=options.exact,
        )
        for event in islice(events, options.count):
            if not print_result(options, _format_event(event), _as_fields(event)):
                break
    return 0


def _format_event(event: Event) -> str:
    what = "deleted" if event.value is None else f"= {format_value(event.value)}"
    return f"{event.revision}  {format_word(event.key)} {what}"


def _as_fields(event: Event) -> dict[str, Any]:
    value = {"value": None} if event.value is None else json_field("value", event.value)
    where = {"after": event.after, "cluster": event.cluster}
    return {**json_field("key", event.key), **value, "revision": event.revision, **where}


# --- txn ---


def _add_txn(commands: Commands) -> None:
    txn = commands.add(
        "txn",
        do_txn,
        "Runs several operations atomically, if all conditions hold. "
        f"{CONDITION[0].upper()}{CONDITION[1:]}; {OPERATION}. "
        "Each TEXT is split into words as by a shell, so quote a key or value that has spaces, quotation marks or "
        """backslashes: --then "put k '{\\"a\\": 1}'".""",
        example="--if 'lamp value = on' --then 'put lamp off' --then 'del timer'",
    )
    for option, where, text in (
        ("--if", "when", "a condition that must hold"),
        ("--then", "then", "an operation to run if all conditions hold"),
        ("--else", "otherwise", "an operation to run if a condition does not hold"),
    ):
        txn.add_argument(option, dest=where, action="append", default=[], metavar="TEXT", help=f"{text} (repeatable)")


def do_txn(options: argparse.Namespace) -> int:
    if not (options.when or options.then or options.otherwise):
        raise ValueError(
            "the transaction is empty: give it with --if, --then and --else. Unlike etcdctl, foodctl txn does not read"
            " standard input"
        )
    when = [_parse_condition(text) for text in options.when]
    then, otherwise = ([_parse_operation(text) for text in texts] for texts in (options.then, options.otherwise))
    if any(isinstance(op, Get) for op in (*then, *otherwise)):
        make_stdout_private()
    with make_client(options, waits_for_restore=True) as client:
        done = client.txn(when, then, otherwise)
    ran = then if done else otherwise
    results = [*zip(ran, done.answers or [], strict=False)]
    answers = [_result_fields(op, answer) for op, answer in results]
    lines = [f"revision {done.revision}; {'the conditions hold' if done else 'a condition does not hold'}"]
    lines += [_format_result(op, answer) for op, answer in results]
    print_result(options, lines, {"succeeded": bool(done), "revision": done.revision, "answers": answers})
    return 0 if done else COMPARE


def _format_result(op: Operation, answer: Any) -> str:
    """Format the result of one transaction operation as a line of text."""
    if not isinstance(op, Get):
        return ", ".join(f"{name} {value}" for name, value in _result_fields(op, answer).items())
    key = format_word(cast(bytes, op.key), whole=True)
    if not isinstance(answer, Item):
        return f"key {key}, value None"
    return f"key {key}, value {format_value(answer.value, whole=True)}, revision {answer.revision}"


def _parse_condition(text: str) -> Condition:
    match split_arguments(text):
        case [key, "absent"]:
            return absent(argument_bytes(key))
        case [key, "exists"]:
            return Condition(argument_bytes(key), "revision", ">", 0)
        case [key, "value" as target, "=" | "!=" | "<" | ">" as relation, operand]:
            return Condition(argument_bytes(key), cast(Any, target), cast(Any, relation), argument_bytes(operand))
        case [key, target, "=" | "!=" | "<" | ">" as relation, operand] if (
            target in TARGETS and (operand.removeprefix("-") if target == "lease" else operand).isdecimal()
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


def _add_lease(commands: Commands) -> None:
    lease = commands.add_group(
        "lease", "Manages leases. A lease that is not renewed expires, and its keys are deleted.", "list"
    )
    lease.add("list", do_lease_list, "Prints the IDs of all leases.")
    grant = lease.add("grant", do_lease_grant, "Creates a lease and prints its ID, for `put --lease`.", example="60")
    grant.add_argument("seconds", type=duration(TTL_S_MAX), help="the lease's time to live in seconds, at least 1")
    for name, run, text in (
        ("renew", do_lease_renew, "Resets a lease to its full time to live."),
        ("revoke", do_lease_revoke, "Revokes a lease and deletes its keys."),
        ("show", do_lease_show, "Shows a lease's remaining time and its keys."),
    ):
        lease.add(name, run, text, "4711").add_argument(
            "lease", type=lease_id, help="the ID that `lease grant` printed"
        )


def do_lease_grant(options: argparse.Namespace) -> int:
    with make_client(options, waits_for_restore=True) as client:
        number = client.grant(options.seconds)
    print_result(options, str(number), {"lease": number})
    return 0


def do_lease_renew(options: argparse.Namespace) -> int:
    with make_client(options, waits_for_restore=True) as client:
        ttl_s = client.renew(options.lease)
    print_result(options, f"{ttl_s:.15g} s from now", {"ttl_s": ttl_s})
    return 0


def do_lease_revoke(options: argparse.Namespace) -> int:
    with make_client(options, waits_for_restore=True) as client:
        revision = client.revoke(options.lease)
    print_result(options, f"revision {revision}", {"revision": revision})
    return 0


def do_lease_show(options: argparse.Namespace) -> int:
    make_stdout_private()
    with make_client(options, waits_for_restore=True) as client:
        info = client.lease_info(options.lease)
    if info is None:
        raise LeaseLost(f"lease {options.lease} does not exist: it may have expired or been revoked")
    keys = [format_value(key) for key in info.keys]
    print_result(
        options,
        [f"{info.remaining_s:.1f} of {info.ttl_s:.15g} s left; {pluralize(len(keys), 'key', grouped=False)}", *keys],
        {"remaining_s": info.remaining_s, "ttl_s": info.ttl_s, "keys": [json_field("key", key) for key in info.keys]},
    )
    return 0


def do_lease_list(options: argparse.Namespace) -> int:
    with make_client(options, waits_for_restore=True) as client:
        numbers = client.leases()
    if options.output == "json":
        print(json.dumps(numbers))
    else:
        print("".join(f"{number}\n" for number in numbers), end="")
    return 0


# --- Locks ---


def _add_lock_and_elect(commands: Commands) -> None:
    ttl = (
        "the TTL of the lock's lease, which is how long others wait if this machine dies; the command is stopped "
        "if a failover takes about two thirds of this time (default: long enough for the cluster's parameter "
        f"failover_s, and at least {TTL_S:g})"
    )
    usage = "Without a command, it holds the lock until Ctrl-C. Put options before the key."
    lock = commands.add(
        "lock",
        partial(_run_under_lock, is_election=False),
        f"Waits for a lock, runs a command while holding it, and releases it. {usage}",
        example="--wait 60 nightly /usr/local/bin/nightly",
    )
    elect = commands.add(
        "elect",
        partial(_run_under_lock, is_election=True),
        f"Runs a command on one machine at a time: when one dies, another takes over. {usage}",
        example="mailer /usr/local/bin/mailer",
    )
    for command in (lock, elect):
        command.set_defaults(runs_program=True)
        command.add_argument("--ttl", type=duration(TTL_S_MAX), metavar="SECONDS", help=ttl)
        command.add_argument(
            "--grace",
            type=duration(WAIT_S_MAX),
            metavar="SECONDS",
            help="pass SIGTERM and SIGINT on to the command like other signals, keep the lock for up to this long "
            "before sending SIGKILL, and exit as the command does (default: stop the command within 5 s, and "
            "exit with 130)",
        )
        command.add_argument(
            "--name", help="the holder's name, stored as the key's value (default: host name and process ID)"
        )
        if command is lock:
            command.add_argument(
                "--wait",
                type=duration(WAIT_S_MAX, zero=True),
                metavar="SECONDS",
                help="exit with 1 if the lock is not acquired within this time (default: wait indefinitely)",
            )
        command.add_argument("key", help="the key that represents the lock; all contenders use the same one")
        command.add_argument(
            "command",
            nargs=argparse.REMAINDER,
            help="the command to run, with its arguments. It gets a fencing token in $FOOD_TOKEN, and SIGTERM "
            "if the lock is lost",
        )


def _run_under_lock(options: argparse.Namespace, is_election: bool) -> int:
    """Acquire the lock, run the command, release the lock, and return the command's exit code.

    If the lock is lost meanwhile, an election starts over. Nothing that happens after the command has exited changes
    the result, because a script would take any other code as a reason to run the command again.
    """
    _refuse_late_options(options)
    # Only these commands need ctypes. Import it before the wait, during which an upgrade may replace the files.
    import_module("food.foodctl.lock.supervisor")

    inheritance = Inheritance()
    argv = options.command[1:] if options.command[:1] == ["--"] else options.command
    stops: list[int] = []  # the signals that have told foodctl to stop
    code: int | None = None
    ended_by = 0
    try:
        with interrupt_on_stop_signals(stops), make_client(options) as client, client.lease(options.ttl) as lease:
            while code is None:
                term = _acquire(options, client, lease, None if is_election else options.wait)
                try:
                    if argv:
                        code, ended_by = _run_command(argv, inheritance, options.grace, term, lease, stops)
                    else:
                        code = _hold_until_interrupted(options, term)
                finally:
                    _release(options, term, lease)
                if code is None and (stops or not is_election):
                    setting = "--ttl" if options.ttl else "the cluster's parameter failover_s"
                    raise LeaseLost(
                        f"the lock {options.key} was lost{', so the command was stopped' if argv else ''}. "
                        f"If a failover caused this, raise {setting}: the TTL was {lease.ttl_s:g} s"
                    )
                if code is None:
                    warn(f"{options.key}: this process is no longer elected leader; campaigning again")
                    with suppress(FoodError):
                        term.end()  # a new primary keeps the key of a lost lease for another TTL
    except KeyboardInterrupt:
        if code is None and options.grace is None and signal.SIGHUP not in stops:
            raise
        if code is None:  # it was waiting for the lock: end as a command does that has no handler yet
            ended_by = stops[0] if stops else signal.SIGINT
            code = 128 + ended_by
    if not argv and signal.SIGHUP in stops:
        code, ended_by = 128 + signal.SIGHUP, signal.SIGHUP
    is_clean_stop = ended_by in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)
    if code > 128 and ended_by and (is_clean_stop or options.grace is None):
        _end_by_signal(ended_by)
    return code


def _run_command(
    argv: Sequence[str], inheritance: Inheritance, grace_s: float | None, term: Term, lease: Lease, stops: list[int]
) -> tuple[int | None, int]:
    """Run the command. Return the result of `_follow`, and the passed-on signal that ended the command, or 0.

    SIGINT and SIGTERM are appended to `stops`. Without `grace_s`, they also raise KeyboardInterrupt at the end.
    """
    from food.foodctl.lock.supervisor import STOPPING, SupervisedCommand, collecting_signals  # the caller has loaded it

    variables = {"FOOD_TOKEN": str(term.token)}
    with (
        collecting_signals() as signals,
        SupervisedCommand(argv, variables, inheritance, *_deadlines(lease), grace_s) as command,
    ):
        code = _follow(command, term, lease, signals, has_grace=grace_s is not None)
    stops += [number for number in signals if number in STOPPING]
    if stops and grace_s is None:
        raise KeyboardInterrupt
    return code, command.ended_by if command.ended_by in signals else 0


def _end_by_signal(number: int) -> None:
    """End this process by a signal. Unlike the exit code 128 + `number`, that is a clean stop for systemd."""
    signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)  # this returns in a container's first process


def _acquire(options: argparse.Namespace, client: Client, lease: Lease, wait_s: float | None) -> Term:
    """Wait for the lock, also through outages and the loss of the lease. Raise a FoodError only after `wait_s`."""
    key, name = argument_bytes(options.key), argument_bytes(options.name or f"{os.uname().nodename}:{os.getpid()}")
    until_s = time.monotonic() + (math.inf if wait_s is None else wait_s)
    attempt_s, is_explained = 0.0, False
    while True:
        try:
            lease.renew_lost()
            term = acquire(key, name, lease, max(0.0, min(attempt_s, until_s - time.monotonic())))
            # After an outage, the lease may be about to expire. Do not start a command that would be stopped at once.
            while term.held and lease.remaining_s < lease.ttl_s / 3:
                term.wait(LOCK_POLL_S_MIN)
            if term.held:
                return term
            raise LeaseLost("the lock was lost before the command could start")
        except Taken:
            if time.monotonic() >= until_s:
                raise
            attempt_s = LEASE_CHECK_EVERY_S
            is_explained = is_explained or _warn_if_permanent(client, key)
        except (LeaseLost, OutcomeUnknown, Unavailable, Refused) as error:
            if isinstance(error, Refused) and error.reason != Reason.IMPORTING:  # a restore is an outage too
                raise
            if time.monotonic() >= until_s:
                raise Unavailable(f"{options.key} was not acquired: {error}") from None
            warn(f"{error}; still waiting for {options.key}")
            time.sleep(RETRY_S)


def _warn_if_permanent(client: Client, key: bytes) -> bool:
    """Warn if the lock's key exists without a lease, so that it never expires. Return whether it does."""
    with suppress(FoodError):  # this is only a hint
        if client.txn([Condition(key, "revision", ">", 0), Condition(key, "lease", "=", 0)], [Get(key)]):
            warn(
                f"waiting for the key {display_text(key)} to be deleted. It has no lease, so it is not a lock and never"
                " expires: choose another key, or delete this one with foodctl del"
            )
            return True
    return False


def _release(options: argparse.Namespace, term: Term, lease: Lease) -> None:
    """Release the lock if it is still held. A failure is only a warning, because the lock expires with its lease."""
    try:
        if term.held:
            term.end()
    except FoodError as error:
        warn(
            f"the lock {options.key} may stay taken for {lease.ttl_s:g} s after a primary serves again, because its"
            f" release failed: {error}"
        )


def _refuse_late_options(options: argparse.Namespace) -> None:
    """Raise ValueError if an option follows the key in `foodctl lock` or `foodctl elect`.

    Everything after the key is the command to run. An option such as --wait would therefore be ignored while waiting
    for the lock, and then be run as a program.
    """
    if options.command and options.command[0].startswith("-") and options.command[0] != "--":
        raise ValueError(
            f"{options.command[0]} comes after the key, so it would be run as the command: put options before the key"
        )


def _hold_until_interrupted(options: argparse.Namespace, term: Term) -> int | None:
    """Print the fencing token, and wait. Return 0 after Ctrl-C, or None if the lock is lost."""
    try:  # whoever reads this line may interrupt at once
        fields = {**json_field("key", term.key), "token": term.token}
        if not print_result(options, f"{format_word(term.key, whole=True)}: held, token {term.token}", fields):
            return 0
        term.wait()
    except KeyboardInterrupt:
        return 0
    return None


def _follow(
    command: SupervisedCommand, term: Term, lease: Lease, signals: Sequence[int], has_grace: bool
) -> int | None:
    """Keep the supervisor's deadlines up to date until it exits, and tell it of `signals`, a list that grows.

    Return the command's exit code, or None if it was stopped because of the lock, or by foodctl without --grace.
    """
    has_exited, reported = False, 0
    while command.is_supervised:
        if len(signals) > reported:
            command.let_signals_spread()
            new = signals[reported:]
            reported += len(new)
            for number in dict.fromkeys(new):
                command.on_signal(number)
        terminate_at_s, kill_at_s = _deadlines(lease)
        is_stopping = signal.SIGINT in signals or signal.SIGTERM in signals
        has_exited = has_exited or (command.code is not None and not is_stopping)
        if has_exited:
            command.detach()
        elif term.held:
            command.set_deadlines(terminate_at_s, kill_at_s)
        else:  # somebody else may have the lock already
            command.set_deadlines(0.0, min(command.kill_at_s, now_s() + kill_at_s - terminate_at_s))
        # Poll faster near the deadline, so that the supervisor learns of a renewal at the last moment.
        command.wait(min(LOCK_POLL_S, max(LOCK_POLL_S_MIN, (terminate_at_s - now_s()) / 4)))
    if command.failure:
        raise OutcomeUnknown(f"the command was stopped, because the process that supervises it {command.failure}")
    return command.code if has_exited or has_grace else None


def _deadlines(lease: Lease) -> tuple[float, float]:
    """Return the times at which the command must get SIGTERM and SIGKILL if the lease is not renewed again."""
    expires_at_s = now_s() + lease.remaining_s  # in this order, a pause between the two only makes it earlier
    margin_s = min(STOP_MARGIN_S, lease.ttl_s / 5)
    return expires_at_s - margin_s, expires_at_s - margin_s / 3
