"""The command line of foodctl: arguments, --help, exit codes. What each command does is in food/foodctl/commands.py
and coordination.py."""

from __future__ import annotations

import argparse
import sys
from collections.abc import Callable, Sequence
from typing import Any

from food import __version__
from food.client.errors import CompareFailed, FoodError, OutcomeUnknown, Taken, Unavailable
from food.client.keys import TIMEOUT_S
from food.foodctl import commands, coordination
from food.foodctl.bench import CLIENTS_MAX
from food.foodctl.interface import (
    COMPARE,
    INTERRUPTED,
    NOT_THERE,
    OUTCOME_UNKNOWN,
    REFUSED,
    UNAVAILABLE,
    USAGE,
    fail,
)
from food.foodctl.members import WAIT_S

# For --help and the man page. A command that is not here is its own example.
EXAMPLES = {
    "put": "put lamp on --if-revision 3",
    "get": "get lamp",
    "del": "del lamp",
    "list": "list job/ --limit 20",
    "watch": "watch settings/ --count 1",
    "txn": "txn --if 'lamp value = on' --then 'put lamp off' --then 'del timer'",
    "lease": "lease list",
    "lease grant": "lease grant 60",
    "lease renew": "lease renew 4711",
    "lease revoke": "lease revoke 4711",
    "lease show": "lease show 4711",
    "lock": "lock --wait 60 nightly /usr/local/bin/nightly",
    "elect": "elect mailer /usr/local/bin/mailer",
    "backup": "backup food.backup",
    "check-backup": "check-backup food.backup",
    "restore": "restore food.backup",
    "status": "status --watch",
    "client-key": "client-key food.key",
    "collect": "collect report.txt",
    "bench": "bench --clients 1,64 --seconds 3",
    "member": "member list",
    "member add": "member add n4",
    "member remove": "member remove n3",
    "member replace": "member replace n3",
    "member found": "member found n1 n2 --yes",
    "member survive": "member survive --yes",
}
EXIT_CODES = """\
exit codes:
  0   done
  1   get: no such key; status: nobody is primary; lock --wait: somebody else has it;
      doctor: a finding endangers data or failover
  2   wrong usage
  3   no primary answered in time; nothing was changed. doctor: the configuration cannot be read
  4   outcome unknown: the write took effect once, still may, or never will
  5   put --if-revision: the key is at another revision; txn: a condition does not hold
  6   refused (too large, no space, malformed), or an answer that was not understood
  130 interrupted; a write under way has an unknown outcome
lock and elect have those of the command that they run
check has those of Nagios: 0 ok, 1 warning, 2 critical (or wrong usage), 3 unknown
"""


def main(argv: Sequence[str] | None = None) -> int:
    options = parser().parse_args(argv)
    try:
        code: int = options.run(options)
        sys.stdout.flush()
        return code
    except KeyboardInterrupt:
        return fail(options, "interrupted", INTERRUPTED)
    except BrokenPipeError:  # of the output: `tell` lets nobody notice that its own reader has gone
        sys.stderr.close()  # otherwise Python complains when it exits
        return 0
    except CompareFailed as error:
        return fail(options, str(error), COMPARE, revision=error.revision)
    except OutcomeUnknown as error:
        return fail(options, str(error), OUTCOME_UNKNOWN)
    except Taken as error:
        return fail(options, str(error), NOT_THERE)
    except Unavailable as error:
        return fail(options, str(error), UNAVAILABLE)
    except (FoodError, OSError) as error:
        return fail(options, str(error), REFUSED)
    except ValueError as error:  # for example a malformed endpoint
        return fail(options, str(error), USAGE)


def parser() -> argparse.ArgumentParser:
    top = argparse.ArgumentParser(
        prog="foodctl",
        description="Reads, writes and inspects the replicated state of food.",
        epilog=EXIT_CODES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    top.add_argument("--version", action="version", version=f"foodctl {__version__}")
    _common(top, {})
    subparsers = top.add_subparsers(required=True, metavar="COMMAND")

    def command(name: str, run: Callable[[argparse.Namespace], int], text: str) -> argparse.ArgumentParser:
        made = subparsers.add_parser(name, help=text, description=text, epilog=_example(name))
        # The common options may stand before the command or after it. Without SUPPRESS the defaults of the second place
        # would replace what was given in the first.
        _common(made, {"default": argparse.SUPPRESS})
        made.set_defaults(run=run)
        return made

    put = command("put", commands.do_put, "Sets a key.")
    put.add_argument("key")
    put.add_argument("value", help="a single - reads the value from standard input")
    put.add_argument(
        "--if-revision", type=_count, metavar="N", help="only if the key is at this revision (0: if it is absent)"
    )
    put.add_argument("--lease", type=_count, default=0, metavar="N", help="the key goes when this lease ends")
    get = command("get", commands.do_get, "Prints the value of a key.")
    get.add_argument("key")
    get.add_argument("--stale", action="store_true", help="from any node, even without a primary; may be old")
    delete = command("del", commands.do_delete, "Deletes a key.")
    delete.add_argument("key")
    delete.add_argument(
        "--prefix", action="store_true", help="all keys that begin with KEY; many keys go in several steps"
    )
    listing = command("list", commands.do_list, "Lists keys in order, with revision and value.")
    listing.add_argument("prefix", nargs="?", default="", help="only keys that begin so (default: all keys)")
    listing.add_argument("--from", dest="start", default="", metavar="KEY", help="from this key on")
    listing.add_argument("--to", dest="end", metavar="KEY", help="only keys before this one")
    listing.add_argument("--limit", type=_count, metavar="N", help="only the first N keys")
    listing.add_argument("--keys-only", action="store_true", help="without the values, which are not fetched then")
    listing.add_argument("--count", action="store_true", help="print only how many keys there are")
    listing.add_argument("--stale", action="store_true", help="from any node, even without a primary; may be old")
    _coordination_parsers(command)
    saving = command("backup", commands.do_backup, "Writes all keys, as they are at one moment, to a new file.")
    saving.add_argument("file")
    saving.add_argument("--stale", action="store_true", help="without a primary, from the only node that answers")
    checking = command("check-backup", commands.do_check_backup, "Checks that a backup is whole and undamaged.")
    checking.add_argument("file")
    restoring = command("restore", commands.do_restore, "Writes the keys of a backup into a new, empty cluster.")
    restoring.add_argument("file")
    restoring.add_argument(
        "--missing", action="store_true", help="into a cluster that has keys: add only those that it lacks"
    )
    status = command("status", commands.do_status, "Shows every member: role, epoch, position, lag, score, since when.")
    status.add_argument("--watch", action="store_true", help="again and again, until Ctrl-C")
    history = command(
        "history", commands.do_history, "Shows the last promotions: when, from whom, why, and how long nobody served."
    )
    history.add_argument("--stale", action="store_true", help="from any node, even without a primary")
    command(
        "check",
        commands.do_check,
        "One line for monitoring systems, with the exit codes of Nagios: 0 ok; 1 a member is missing or catching up; "
        "2 nobody serves, or the primary's disk is nearly full; 3 unknown.",
    )
    command(
        "doctor",
        _do_doctor,
        "Checks the cluster's configuration, and prints one line for each finding, with the command that mends it. "
        "Ends with 1 if one endangers data or failover. Run it as root on a node; it changes nothing.",
    )
    _member_parsers(
        command("member", commands.do_member_list, "Shows and changes the member list: whose disks count for writes.")
    )
    key = command(
        "client-key", commands.do_client_key, "Prints a key file for clients on other machines. Run it on a node."
    )
    key.add_argument("file", nargs="?", help="write it to this new file, which only its owner can read")
    report = command(
        "collect", commands.do_collect, "Gathers what a bug report needs from this node, without data or secrets."
    )
    report.add_argument("file", nargs="?", help="write it to this new file, which only its owner can read")
    measure = command(
        "bench", commands.do_bench, "Measures writes (or reads) a second, with one connection for each client."
    )
    measure.add_argument("--clients", type=_counts, default=[1, 64, 500], metavar="N,…", help="(default: 1,64,500)")
    measure.add_argument("--seconds", type=_positive, default=5.0, help="for each number (default: %(default)s)")
    measure.add_argument("--value-bytes", type=_count, default=100, help="(default: %(default)s)")
    measure.add_argument("--reads", action="store_true", help="linearizable reads instead of writes")
    return top


def _do_doctor(options: argparse.Namespace) -> int:
    from food.foodctl.doctor.command import do_doctor  # a dozen modules, which other commands need not load

    return do_doctor(options)


def _example(command: str) -> str:
    return f"Example: foodctl {EXAMPLES.get(command, command)}"


def _common(to: argparse.ArgumentParser, suppress: dict[str, Any]) -> None:
    to.add_argument(
        "--endpoints",
        metavar="HOST:PORT,…",
        help="nodes to ask (the port is the clone's `port` + 2); default: FOOD_ENDPOINTS, else this machine's node",
        **suppress,
    )
    to.add_argument(
        "--key-file",
        metavar="FILE",
        help="made by `foodctl client-key`, to reach nodes from elsewhere; default: FOOD_KEY_FILE, else this machine's "
        "food is asked",
        **suppress,
    )
    to.add_argument("--id", help="the resource's name, if several clones run on this machine", **suppress)
    to.add_argument(
        "--timeout",
        type=_positive,
        metavar="SECONDS",
        help=f"for each request (default: {TIMEOUT_S:g}); member: for all of it (default: {WAIT_S:g})",
        **suppress,
    )
    how = "for people, or for scripts (default: text)"
    to.add_argument("--output", choices=["text", "json"], help=how, **(suppress or {"default": "text"}))


def _verbs(group: argparse.ArgumentParser, group_name: str) -> Callable[..., argparse.ArgumentParser]:
    """Returns a function that adds a subcommand."""
    verbs = group.add_subparsers(required=True, metavar="WHAT")

    def verb(name: str, run: Callable[[argparse.Namespace], int], text: str) -> argparse.ArgumentParser:
        made = verbs.add_parser(name, help=text, description=text, epilog=_example(f"{group_name} {name}"))
        _common(made, {"default": argparse.SUPPRESS})
        made.set_defaults(run=run, op=name)
        return made

    return verb


def _coordination_parsers(command: Callable[..., argparse.ArgumentParser]) -> None:
    watch = command("watch", coordination.do_watch, "Prints every change of keys as it happens.")
    watch.add_argument("prefix", nargs="?", default="", help="only keys that begin so (default: all keys)")
    watch.add_argument("--exact", action="store_true", help="only the key that is named")
    watch.add_argument("--from", dest="start", default="", metavar="KEY", help="from this key on")
    watch.add_argument("--to", dest="end", metavar="KEY", help="only keys before this one")
    watch.add_argument("--after", type=_count, metavar="REVISION", help="begin with what has changed since then")
    watch.add_argument(
        "--cluster",
        default="",
        metavar="NAME",
        help="that came with REVISION: fail if the cluster was founded anew since",
    )
    watch.add_argument("--count", type=_count, metavar="N", help="end after N changes")
    txn = command(
        "txn",
        coordination.do_txn,
        "Runs several operations as one, if all conditions hold. "
        f"{coordination.CONDITION[0].upper()}{coordination.CONDITION[1:]}; {coordination.OPERATION}.",
    )
    for option, where, text in (
        ("--if", "when", "what must hold"),
        ("--then", "then", "what to do then"),
        ("--else", "otherwise", "what to do otherwise"),
    ):
        txn.add_argument(option, dest=where, action="append", default=[], metavar="TEXT", help=f"{text} (repeatable)")
    _lease_parsers(command("lease", coordination.do_lease_list, "Leases: keys that go when nobody renews them."))
    ttl = "others wait so long after this machine has died (default: %(default)g)"
    for name, run, text in (
        ("lock", coordination.do_lock, "Waits for a lock, runs a command while it has it, and frees it."),
        ("elect", coordination.do_elect, "Runs a command on one machine at a time: when one dies, another takes over."),
    ):
        lock = command(
            name, run, f"{text} Without a command, the key stays taken until Ctrl-C. Options stand before the key."
        )
        lock.add_argument("--ttl", type=_positive, default=10.0, metavar="SECONDS", help=ttl)
        lock.add_argument("--name", help="the key's value while it is held (default: host and process)")
        if name == "lock":
            lock.add_argument("--wait", type=_seconds, metavar="SECONDS", help="give up after this time (exit code 1)")
        lock.add_argument("key")
        lock.add_argument("command", nargs=argparse.REMAINDER, help="gets FOOD_TOKEN, and SIGTERM if the lock is lost")


def _lease_parsers(lease: argparse.ArgumentParser) -> None:
    verb = _verbs(lease, "lease")
    verb("list", coordination.do_lease_list, "Prints the numbers of all leases.")
    grant = verb("grant", coordination.do_lease_grant, "Makes a lease and prints its number, for `put --lease`.")
    grant.add_argument("seconds", type=_positive)
    for name, run, text in (
        ("renew", coordination.do_lease_renew, "Gives a lease its full time again."),
        ("revoke", coordination.do_lease_revoke, "Ends a lease and deletes its keys."),
        ("show", coordination.do_lease_show, "Shows a lease's time and its keys."),
    ):
        verb(name, run, text).add_argument("lease", type=_count)


def _member_parsers(member: argparse.ArgumentParser) -> None:
    verb = _verbs(member, "member")
    verb("list", commands.do_member_list, "Shows the member list, and the stores that are not in it.")
    for name, text in (
        ("add", "Makes a node's current store a member, once it has caught up."),
        ("remove", "Ends the vote of a node's store."),
        ("replace", "A node lost its disk: ends the old store's vote, and makes the new one a member."),
    ):
        made = verb(name, commands.do_member_change, text)
        made.add_argument("node")
        made.add_argument(
            "--force",
            action="store_true",
            help="even if writes must then wait until the remaining members have caught up",
        )
    first = verb(
        "found",
        commands.do_member_found,
        "Founds an empty cluster: without all of Corosync's nodes, or after every store was lost.",
    )
    first.add_argument("nodes", nargs="+", metavar="node", help="every node that is to be a member, all empty")
    first.add_argument(
        "--yes",
        action="store_true",
        help="confirms that the other nodes never had data of this cluster, and that lost stores are given up",
    )
    last = verb(
        "survive",
        commands.do_member_survive,
        "All other disks are lost for good: the only node left goes on without them.",
    )
    last.add_argument(
        "--yes",
        action="store_true",
        help="confirms that what only the other disks hold is lost, even if they come back",
    )


# argparse shows the text of an ArgumentTypeError. Of a ValueError it would only show this module's function names.


def _positive(text: str) -> float:
    try:
        value = float(text)
    except ValueError:
        value = 0.0
    if not 0 < value < 1e6:
        raise argparse.ArgumentTypeError(f"{text}: a number above 0 is expected")
    return value


def _seconds(text: str) -> float:
    """Also 0: do not wait."""
    return 0.0 if text == "0" else _positive(text)


def _count(text: str) -> int:
    try:
        value = int(text)
    except ValueError:
        value = -1
    if value < 0:
        raise argparse.ArgumentTypeError(f"{text}: a whole number is expected, 0 or more")
    return value


def _counts(text: str) -> list[int]:
    try:
        counts = [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        counts = []
    if not counts or not all(0 < count <= CLIENTS_MAX for count in counts):
        raise argparse.ArgumentTypeError(f"{text}: numbers from 1 to {CLIENTS_MAX} are expected, separated by commas")
    return counts
