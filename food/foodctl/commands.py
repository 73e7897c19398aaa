"""The key, status, membership and diagnostic commands of foodctl. Each `do_*` function returns an exit code."""

from __future__ import annotations

import argparse
import json
import os
import sys
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import nullcontext, suppress
from itertools import chain, islice
from shlex import quote
from typing import TYPE_CHECKING, Any

import zmq

from food.client.channels import STATUS_WAIT_S
from food.client.client import Client
from food.client.defaults import TIMEOUT_S
from food.client.endpoints import local_socket
from food.client.errors import FoodError, OlderNode, Refused, TooLarge
from food.client.key_file import format_key_file
from food.client.keyring import LOCAL_WAIT_MS_MAX, request_keys
from food.client.listing import Item
from food.client.retry import KEY_BYTES_MAX, VALUE_BYTES_MAX
from food.client.status import Status
from food.client.text import display_text, escape_line
from food.foodctl.backups.file import json_field
from food.foodctl.bench import BenchResult, bench
from food.foodctl.collect import collect
from food.foodctl.disk_space import explain_write_errors, require_space
from food.foodctl.endpoints import PACEMAKER_CIB, is_deleted, resolve_endpoints
from food.foodctl.health import CRITICAL, LEVEL_NAMES, UNKNOWN, Health, evaluate_status, probe, summary
from food.foodctl.interface import (
    NOT_FOUND,
    REFUSED,
    STANDARD_STREAM,
    UNAVAILABLE,
    after_change,
    argument_bytes,
    as_json,
    make_client,
    print_result,
    print_text,
    report_error,
    standard_input,
    write_private_file,
)
from food.foodctl.members import (
    DOCTOR_HINT,
    WAIT_S,
    Done,
    MembershipView,
    bootstrap_cluster,
    change,
    describe_fault_tolerance,
    survive,
)
from food.foodctl.messages import warn
from food.foodctl.status_text import describe, describe_history, describe_members, sorted_members, table
from food.foodctl.users import key_id
from food.shared.plurals import pluralize
from food.shared.security.curve import public_key_of
from food.shared.security.encryption_keys import INSECURE, KEY_BYTES, ClientKeys

if TYPE_CHECKING:
    from food.foodctl.doctor.diagnosis import Diagnosis

CHECK_S = 5.0  # default timeout of `check`; monitoring systems usually wait 10 s
WATCH_S = 1.0
CLEAR = "\x1b[H\x1b[J"


def do_put(options: argparse.Namespace) -> int:
    key = argument_bytes(options.key)
    value = _read_value() if options.value == STANDARD_STREAM else argument_bytes(options.value)
    with make_client(options) as client:
        if options.if_revision is None or options.lease:
            revision = client.put(key, value, lease=options.lease, only_if=options.if_revision)
        else:
            revision = client.cas(key, options.if_revision, value)
    print_result(options, f"revision {revision}", {"revision": revision})
    return 0


def _read_value() -> bytes:
    value = standard_input().read(VALUE_BYTES_MAX + 1)
    if len(value) > VALUE_BYTES_MAX:
        raise TooLarge(
            f"the value on standard input has more than {VALUE_BYTES_MAX} bytes, the limit for a value:"
            " split it over several keys"
        )
    return value


def do_get(options: argparse.Namespace) -> int:
    key = argument_bytes(options.key)
    if options.prefix:
        return _get_prefix(options, key)
    with make_client(options) as client:
        row = client.get(key, stale=options.stale, at=options.rev or None)
    if row is None:
        return report_error(options, f"{display_text(key)}: no such key", NOT_FOUND)
    if options.output == "json":
        print(json.dumps({**json_field("value", row.value), "revision": row.revision}))
    else:
        sys.stdout.buffer.write(row.value + (b"\n" if sys.stdout.isatty() else b""))
    return 0


def _get_prefix(options: argparse.Namespace, prefix: bytes) -> int:
    """Print all keys with a prefix. Text output follows etcdctl: one line for the key, one for its value."""
    with make_client(options) as client:
        items = client.items(prefix, stale=options.stale, at=options.rev or None)
        if not (first := next(items, None)):
            return report_error(options, f"{display_text(prefix)}: no key has this prefix", NOT_FOUND)
        if options.output == "json":
            _print_json_items(chain([first], items), keys_only=False)
        else:
            for item in chain([first], items):
                print(_untruncated(item.key), _untruncated(item.value), sep="\n")
    return 0


def _untruncated(data: bytes) -> str:
    """Decode and escape bytes for display, without truncating them."""
    return escape_line(data.decode("utf-8", "backslashreplace"))


def do_compact(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        client.compact(options.revision)
    print_result(options, f"compacted: the oldest revision is {options.revision}", {"revision": options.revision})
    return 0


def do_delete(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        if options.prefix:
            deleted = client.delete_all(argument_bytes(options.key))
            print_result(options, f"{pluralize(deleted, 'key', grouped=False)} deleted", {"deleted": deleted})
            return 0
        revision = client.delete(argument_bytes(options.key))
    print_result(options, f"revision {revision}" if revision else "was absent", {"revision": revision})
    return 0


def do_list(options: argparse.Namespace) -> int:
    where = {
        "prefix": argument_bytes(options.prefix),
        "start": argument_bytes(options.start),
        "end": None if options.end is None else argument_bytes(options.end),
        "stale": options.stale,
    }
    if options.count:
        return _print_count(options, where)
    one_more = None if options.limit is None else options.limit + 1  # the extra key shows whether the list is truncated
    with make_client(options) as client:
        items = _items(client, where, one_more, options.keys_only)
        if options.output == "json":
            _print_json_items(islice(items, options.limit), options.keys_only)
        else:
            _print_items(
                islice(items, options.limit), options.keys_only, _untruncated if options.whole else display_text
            )
        following = next(items, None)
    if following:
        # Suggest --from only if the key is displayed exactly: a truncated or escaped key could skip keys.
        key = display_text(following.key, 4 * KEY_BYTES_MAX)
        remedy = "raise --limit" + (f", or continue with --from {quote(key)}" if key.encode() == following.key else "")
        warn(f"stopped after {pluralize(options.limit, 'key', grouped=False)}, but more keys match; {remedy}")
    return 0


def _items(client: Client, where: dict[str, Any], limit: int | None, keys_only: bool) -> Iterator[Item]:
    """Yield up to `limit` keys in the range that `where` selects, page by page, with values unless `keys_only` is set.

    During an upgrade, the primary may be too old for pagination. The keys are then fetched in one request, which works
    only if they fit into one reply. That fallback always includes the values, and ignores `limit` if there is a start
    key or some pages were already fetched.
    """
    start, end = where["start"], where["end"]
    try:
        for item in client.items(**where, limit=limit, keys_only=keys_only):
            yield item
            start = item.key + b"\0"
    except OlderNode:
        found = client.range(where["prefix"], None if start else limit, where["stale"])
        yield from (item for item in found if start <= item.key and (end is None or item.key < end))


def _print_count(options: argparse.Namespace, where: dict[str, Any]) -> int:
    if options.keys_only or options.limit is not None:
        raise ValueError("list --count prints only the number of matching keys: leave out --limit and --keys-only")
    with make_client(options) as client:
        try:
            count = client.count(**where)
        except OlderNode:
            count = sum(1 for _ in _items(client, where, None, keys_only=True))
    print_result(options, str(count), {"count": count})
    return 0


def _print_items(items: Iterable[Item], keys_only: bool, text: Callable[[bytes], str]) -> None:
    columns = 2 if keys_only else 3
    rows = [[text(item.key), str(item.revision), text(item.value)][:columns] for item in items]
    if rows:
        print(table(["KEY", "REVISION", "VALUE"][:columns], rows))


def _print_json_items(items: Iterable[Item], keys_only: bool) -> None:
    """Stream items as a JSON array, one per line, because they may not all fit into memory.

    If fetching fails midway, the array stays unclosed, so no JSON parser accepts it as complete.
    """
    before = "["
    for item in items:
        value = {} if keys_only else json_field("value", item.value)
        print(before + json.dumps({**json_field("key", item.key), **value, "revision": item.revision}), end="")
        before = ",\n "
    print("[]" if before == "[" else "]")


def do_status(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        while options.watch:  # until Ctrl-C, which is not an error here
            try:
                status = client.status(everybody=True)
                if not _show_status(options, status, clear=sys.stdout.isatty() and options.output == "text"):
                    return 0
                time.sleep(WATCH_S)
            except KeyboardInterrupt:
                return 0
        status = client.status(everybody=True)
    _show_status(options, status)
    diagnosis = _diagnosis(options) if options.output == "text" else None
    if diagnosis and (causes := diagnosis.causes(status, serves=bool(status.leader))):
        print_result(options, ["", *(f"Cause: {cause}" for cause in causes)], {})
    if status.nodes:
        return 0 if status.leader else NOT_FOUND
    if options.output == "text":
        warn(_no_answer_message(status))
    return UNAVAILABLE


def _no_answer_message(status: Status) -> str:
    """Return the error message for a status query that no node answered."""
    reasons = (f"{one}: {status.failed[one]}" if one in status.failed else one for one in status.answers)
    return "no node answered: " + "; ".join(reasons)


def _show_status(options: argparse.Namespace, status: Status, *, clear: bool = False) -> bool:
    """Print the status, and return False if the reader has closed the pipe."""
    if options.output == "json":
        whole = {**summary(status), "leader": status.leader, "answers": status.answers}
        if not status.nodes:
            whole |= {"error": _no_answer_message(status), "code": UNAVAILABLE}
        return print_text(json.dumps(as_json(whole)))
    first, *rest = describe(status).split("\n")
    text = "\n".join([_colorize(first, evaluate_status(status).level), *rest])
    return print_text(f"{CLEAR}{time.strftime('%H:%M:%S')}  {text}" if clear else text)


def _colorize(text: str, level: int) -> str:
    """Color text green, yellow or red by health level, if stdout is a terminal and NO_COLOR is not set."""
    if not (sys.stdout and sys.stdout.isatty()) or os.environ.get("NO_COLOR"):
        return text
    return f"\x1b[{(32, 33, 31, 31)[level]}m{text}\x1b[0m"


def do_history(options: argparse.Namespace) -> int:
    options.timeout = options.timeout or TIMEOUT_S  # whoever looks into an outage should not wait for failover_s
    with make_client(options) as client:
        promotions = client.history(stale=options.stale)
    if options.output == "json":
        print(json.dumps([promotion._asdict() for promotion in promotions]))
    else:
        print(describe_history(promotions))
    return 0


def do_check(options: argparse.Namespace) -> int:
    """Print a one-line health report, and return the Nagios exit code."""
    options.timeout = options.timeout or CHECK_S
    diagnosis, causes = _diagnosis(options), []
    with diagnosis.overlapping(options.timeout + STATUS_WAIT_S) if diagnosis else nullcontext():
        health = probe(lambda: make_client(options))
    if health.level == UNKNOWN and not _has_explicit_endpoints(options) and is_deleted(options.id):
        health = Health(CRITICAL, "the clone was deleted from Pacemaker: create it again with the same name")
    elif diagnosis and (causes := diagnosis.causes(health.status, serves=health.serves)):
        health = health._replace(text="; ".join([health.text, *map(str, causes)]))
    elif health.level == CRITICAL and health.status and not health.status.nodes:
        health = health._replace(text=f"{health.text}; {DOCTOR_HINT}")
    fields = {"level": LEVEL_NAMES[health.level], "text": health.text, **health.perfdata}
    print_result(options, health.line(), fields | ({"causes": [str(cause.code) for cause in causes]} if causes else {}))
    return health.level


def _has_explicit_endpoints(options: argparse.Namespace) -> bool:
    return bool(options.endpoints or os.environ.get("FOOD_ENDPOINTS"))


def _diagnosis(options: argparse.Namespace) -> Diagnosis | None:
    """Return a `Diagnosis`, which asks the local Pacemaker why food is down, or None if that is not possible.

    It needs root on a cluster node. The result is also None if endpoints were specified, because they may belong to
    another cluster.
    """
    if _has_explicit_endpoints(options) or os.geteuid() != 0 or not os.path.exists(PACEMAKER_CIB):
        return None
    from food.foodctl.doctor.diagnosis import Diagnosis  # a dozen modules, which other commands need not load

    return Diagnosis(options.id)


def do_client_key(options: argparse.Namespace) -> int:
    if options.endpoints or options.key_file:
        raise ValueError(
            "client-key works only with the food instance on this machine: leave out --endpoints and --key-file"
        )
    with zmq.Context() as context:
        keys = request_keys(context, local_socket(options.id), LOCAL_WAIT_MS_MAX)
    if keys is None:
        return report_error(options, f"there are no encryption keys: food runs with plaintext={INSECURE}", REFUSED)
    comment = f"of {options.id or 'food'}, from {os.uname().nodename}"
    if options.user is not None:
        keys = ClientKeys(keys.server, os.urandom(KEY_BYTES))
        comment = f"ID {key_id(public_key_of(keys.secret))}, {comment}"
    text = format_key_file(keys, comment, options.user or "")
    if options.output == "json" and options.file in (None, STANDARD_STREAM):
        text = json.dumps({"key_file": text}) + "\n"
    if options.user is None:
        write_private_file(options.file, text)
    else:
        _add_key(options, keys, text)
    return 0


def _add_key(options: argparse.Namespace, keys: ClientKeys, text: str) -> None:
    """Register a user's new key and write its key file. Unregister the key if the file cannot be written."""
    public = public_key_of(keys.secret)
    with make_client(options) as client:
        client.change_users("add_key", options.user, public)
        try:
            write_private_file(options.file, text)
        except OSError as error:
            revoke = f"foodctl user revoke-key {quote(options.user)} {key_id(public)}"
            with after_change(f"the key file was not written ({error}), but its key is registered: run {revoke}"):
                client.change_users("remove_key", options.user, public)
            raise Refused(str(error)) from None  # also for a closed pipe, which is no success here
        with suppress(FoodError):  # the key works, whatever happens to this hint
            if not client.users_on():
                warn("authentication is disabled, so this key can do everything until you run foodctl auth enable")


def do_collect(options: argparse.Namespace) -> int:
    options.timeout = options.timeout or TIMEOUT_S  # as for `history`
    found = {}
    try:
        with make_client(options) as client:
            status = client.status(everybody=True)
            found["foodctl status"] = f"{describe(status)}\n\n{json.dumps(as_json(status.answers), indent=1)}"
            found["foodctl history"] = describe_history(client.history(stale=True))
    except (FoodError, OSError, ValueError) as error:
        found["foodctl history" if found else "foodctl status"] = str(error)
    found |= collect()
    if options.output == "json":
        report = json.dumps(found) + "\n"
    else:
        report = "".join(f"=== {title}\n{text.rstrip()}\n\n" for title, text in found.items())
        report = "\n".join(escape_line(line.expandtabs()) for line in report.split("\n"))
    path = None if options.file == STANDARD_STREAM else options.file
    require_space(path, len(report.encode(errors="replace")))
    with explain_write_errors(path or "standard output"):
        write_private_file(path, report)
    if path:
        warn(f"{options.file} contains node names, addresses and logs: read it before you send it")
    return 0


def do_bench(options: argparse.Namespace) -> int:
    def print_row(result: BenchResult) -> None:
        if options.output == "text":
            if result.clients == options.clients[0]:
                print(
                    f"{'CLIENTS':>7} {result.kind.upper() + '/S':>10} {'P50 MS':>8} {'P99 MS':>8} {'WORST':>8}  ERRORS"
                )
            print(
                f"{result.clients:>7} {result.per_second:>10,.0f} {result.p50_ms:>8.2f} {result.p99_ms:>8.2f} "
                f"{result.worst_ms:>8.1f}  {result.errors}",
                flush=True,
            )

    endpoints, key_file = resolve_endpoints(options.endpoints, options.id, options.key_file)
    results = bench(
        endpoints,
        options.clients,
        options.seconds,
        options.value_bytes,
        options.reads,
        options.timeout or TIMEOUT_S,
        print_row,
        key_file,
        options.id,
    )
    if options.output == "json":
        print(json.dumps([result.as_map() for result in results]))
    for text in {text for result in results for text in result.error_texts}:
        warn(text)
    return 0


def do_member_list(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        status = client.status()
    node = status.best_informed
    if node is None:
        return report_error(options, f"no node answered: {', '.join(status.answers)}", UNAVAILABLE)
    view = MembershipView.of(node)
    if options.output == "json":
        stores = [as_json(member.received) for member in sorted_members(view)]
        print(json.dumps({"number": view.number, "primary": bool(status.leader), "stores": stores}))
    else:
        print(describe_members(node, view, has_primary=bool(status.leader)))
    return 0


def do_member_change(options: argparse.Namespace) -> int:
    if options.op == "add" and not options.endpoints:
        _warn_of_short_consensus()  # it imports modules, which an upgrade may replace while the change waits
    with make_client(options) as client:
        result = change(client, options.op, options.node, options.force, options.timeout or WAIT_S, _progress_printer())
    if isinstance(result, Done):
        print_result(options, result.text, {"done": result.text})
    else:
        nodes = [node for node, _ in result.members]
        text = f"member list {result.number}: {', '.join(nodes)}; {describe_fault_tolerance(nodes)}"
        print_result(options, text, {"number": result.number, "members": [list(member) for member in result.members]})
    return 0


def _warn_of_short_consensus() -> None:
    """Warn if Corosync's `consensus` timeout is too short for the current number of nodes.

    The two-node setup shortens it, which must be undone for a third node. Without root on a node, nothing is checked.
    """
    from xml.etree.ElementTree import ParseError

    from food.foodctl.doctor import consensus, gather  # a dozen modules, which other commands need not load
    from food.foodctl.doctor.diagnosis import CLI_TIMEOUT_S

    with suppress(FoodError, ParseError):
        if finding := consensus.too_short(gather.read_cluster(CLI_TIMEOUT_S)):
            warn(finding.line())


def do_member_bootstrap(options: argparse.Namespace) -> int:
    nodes = sorted(set(options.nodes))
    with make_client(options) as client:
        view = bootstrap_cluster(client, nodes, options.yes, options.timeout or WAIT_S, _progress_printer())
    voters = sorted(view.voting)
    text = f"bootstrapped: member list {view.number}: {', '.join(voters)}; {describe_fault_tolerance(voters)}"
    print_result(options, text, {"number": view.number, "members": voters})
    return 0


def do_member_survive(options: argparse.Namespace) -> int:
    with make_client(options) as client:
        view = survive(client, options.yes, options.timeout or WAIT_S, _progress_printer())
    voters = sorted(view.voting)
    print_result(
        options,
        f"member list {view.number}: {describe_fault_tolerance(voters)}",
        {"number": view.number, "members": voters},
    )
    return 0


def _progress_printer() -> Callable[[str], None]:
    """Return a function that prints progress messages to stderr, skipping consecutive duplicates."""
    last = ""

    def warn_once(text: str) -> None:
        nonlocal last
        if text != last:
            last = text
            warn(text)

    return warn_once
