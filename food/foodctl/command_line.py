"""Argument parsing, --help texts and exit codes of foodctl.

The commands are implemented in commands.py, coordination.py, users.py, switchover.py, and the packages beside them.
"""

from __future__ import annotations

import argparse
import io
import sys
from collections.abc import Callable, Sequence
from typing import Any, NoReturn

from food import __version__
from food.client.defaults import MARGIN_S, TIMEOUT_S, TTL_S
from food.client.errors import CompareFailed, FoodError, ProtocolError, Taken, Unavailable
from food.client.retry import VALUE_BYTES_MAX
from food.client.text import escape_line
from food.foodctl import commands, coordination, users
from food.foodctl.backups import commands as backup_commands
from food.foodctl.bench import CLIENTS_MAX
from food.foodctl.interface import (
    COMPARE,
    INTERRUPTED,
    NOT_FOUND,
    OUTCOME_UNKNOWN,
    REFUSED,
    RESTART_S,
    SETUP_S,
    SWITCHOVER_S,
    UNAVAILABLE,
    USAGE,
    report_error,
)
from food.foodctl.members import WAIT_S
from food.foodctl.wildcards import warn_about_wildcards
from food.shared.files.text_file import format_size
from food.shared.wire.unpack import NUMBER_MAX

WAIT_S_MAX = 1_000_000  # largest accepted timeout
FENCE_S_MAX = 600
HOURS_MAX = 24 * 366
ABOVE_MAX = 2**61  # half of the highest value to which the revision can be raised
TTL_S_MAX = 10**10  # largest lease TTL; equals the servers' limit

# Examples for --help and the man page. A command that is not listed is shown without arguments.
EXAMPLES = {
    "compact": "compact 4711",
    "setup": "setup etcd_port=2379",
    "switchover": "switchover n2",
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
    "member bootstrap": "member bootstrap n1 n2 --yes",
    "member found": "member found n1 n2 --yes",
    "member survive": "member survive --yes",
    **users.EXAMPLES,
}
SYNOPSIS = "foodctl COMMAND [OPTIONS]"
COMMANDS = """\
keys:
  get           print a key's value, or all keys with a prefix
  put           set a key
  del           delete a key, or all keys with a prefix
  list          show keys in a table
  txn           run several operations atomically, if conditions hold
  watch         print each change as it happens
  compact       discard the history before a revision

coordination:
  lease         grant, renew, revoke and show leases
  lock          run a command while holding a lock
  elect         run a command on one machine at a time

the cluster:
  setup         create the clone with safe settings, or complete it
  status        show the members, and whether a failover would work
  check         print one line for a monitoring system
  doctor        find problems in the cluster's configuration
  history       show the last promotions
  switchover    make another node the primary
  restart       restart food on one node at a time
  member        show and change the voting members
  collect       gather diagnostics for a bug report
  bench         measure writes or reads per second

backups:
  backup        save all keys to a file
  check-backup  verify a backup or an etcd snapshot
  restore       load a backup or an etcd snapshot into the cluster

access:
  user          manage users
  role          manage roles and their permissions
  auth          enable or disable authentication
  client-key    create a key file for clients on other machines

foodctl COMMAND --help shows a command's options, and an example.
"""
EXIT_CODES = """\
exit codes:
  0   success
  1   get: no such key, or none with the prefix; status: there is no primary;
      lock --wait: someone else holds the lock;
      doctor, setup: there is an outage, or a finding endangers data or failover
  2   wrong usage
  3   no primary answered in time; nothing was changed. doctor: the configuration cannot be read
  4   outcome unknown: the write took effect once, still may, or never will;
      also a command that is only partly done, or whose result cannot be printed
  5   put --if-revision: the key is at another revision; txn: a condition does not hold
  6   refused (too large, no space, malformed, permission denied), or an invalid response;
      lock: the lock was lost, and the command was stopped
  130 interrupted; a write in progress has an unknown outcome
lock and elect exit with the code of the command that they run, even if the release fails
check uses the codes of Nagios: 0 ok, 1 warning, 2 critical (or wrong usage), 3 unknown
"""


class Parser(argparse.ArgumentParser):
    def error(self, message: str) -> NoReturn:
        super().error(escape_line(message))  # the message quotes user input

    def _parse_optional(self, arg_string: str) -> Any:
        """Treat an argument such as "-w 5" as a value, although it starts like the option -w."""
        return None if arg_string.startswith("-w") and " " in arg_string else super()._parse_optional(arg_string)


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command in `argv` and return its exit code, mapping exceptions to the documented codes."""
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="backslashreplace")  # for characters that the locale's encoding lacks
    options = parser().parse_args(argv)
    try:
        warn_about_wildcards(options)
        code: int = options.run(options)
        if sys.stdout and not code:  # unwritable output must not hide another failure
            sys.stdout.flush()
        return code
    except KeyboardInterrupt:
        return report_error(options, "interrupted", INTERRUPTED)
    except BrokenPipeError:  # the reader of a listing has seen enough; `print_text` and `warn` do not raise this
        return 0
    except CompareFailed as error:
        return report_error(options, str(error), COMPARE, revision=error.revision)
    except Taken as error:
        return report_error(options, str(error), NOT_FOUND)
    except Unavailable as error:
        return report_error(options, str(error), UNAVAILABLE)
    except FoodError as error:
        is_partly_done = error.maybe_executed and not isinstance(error, ProtocolError)
        return report_error(options, str(error), OUTCOME_UNKNOWN if is_partly_done else REFUSED)
    except OSError as error:
        return report_error(options, str(error), REFUSED)
    except ValueError as error:  # for example a malformed endpoint
        return report_error(options, str(error), USAGE)


def parser() -> argparse.ArgumentParser:
    top = Parser(
        prog="foodctl",
        usage=SYNOPSIS,
        description=f"Reads and writes keys in a food cluster, and administers the cluster.\n\n{COMMANDS}",
        epilog=EXIT_CODES,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    top.add_argument("--version", action="version", version=f"foodctl {__version__}")
    _add_common_options(top, {})
    top.set_defaults(run=_list_commands)
    subparsers = top.add_subparsers(prog="foodctl", metavar="COMMAND", help=argparse.SUPPRESS)

    def command(name: str, run: Callable[[argparse.Namespace], int], text: str) -> argparse.ArgumentParser:
        subparser = subparsers.add_parser(name, description=text, epilog=_example(name))
        # Common options may come before or after the command. Without SUPPRESS, the subparser's defaults would override
        # values given before the command.
        _add_common_options(subparser, {"default": argparse.SUPPRESS})
        subparser.set_defaults(run=run)
        return subparser

    put = command("put", commands.do_put, "Sets a key.")
    put.add_argument("key", help="the key to set")
    put.add_argument("value", help=f"the value, at most {format_size(VALUE_BYTES_MAX)}; - reads it from standard input")
    put.add_argument(
        "--if-revision",
        type=_count,
        metavar="N",
        help="write only if the key was last changed at this revision (0: only if it does not exist); else exit with 5",
    )
    put.add_argument(
        "--lease", type=_lease, default=0, metavar="N", help="delete the key when this lease expires or is revoked"
    )
    get = command("get", commands.do_get, "Prints the value of a key.")
    get.add_argument("key", help="the key to read; with --prefix, the prefix")
    get.add_argument(
        "--prefix", action="store_true", help="print all keys with the prefix KEY, each followed by its value"
    )
    get.add_argument(
        "--rev", type=_count, metavar="REVISION", help="read the value as of this revision (default, or 0: the newest)"
    )
    get.add_argument(
        "--stale", action="store_true", help="read from any node, even without a primary; the result may be out of date"
    )
    delete = command("del", commands.do_delete, "Deletes a key.")
    delete.add_argument("key", help="the key to delete; with --prefix, the prefix")
    delete.add_argument(
        "--prefix",
        action="store_true",
        help="delete all keys with the prefix KEY; many keys are deleted in several steps, not atomically",
    )
    listing = command("list", commands.do_list, "Lists keys in order, with revision and value.")
    listing.add_argument("prefix", nargs="?", default="", help="list only keys with this prefix (default: all keys)")
    listing.add_argument("--from", dest="start", default="", metavar="KEY", help="start at this key")
    listing.add_argument("--to", dest="end", metavar="KEY", help="stop before this key")
    listing.add_argument("--limit", type=_count, metavar="N", help="list only the first N keys")
    listing.add_argument("--keys-only", action="store_true", help="do not fetch or print the values")
    listing.add_argument("--whole", action="store_true", help="do not shorten long keys and values")
    listing.add_argument("--count", action="store_true", help="print only the number of keys")
    listing.add_argument(
        "--stale", action="store_true", help="read from any node, even without a primary; the result may be out of date"
    )
    compact = command(
        "compact",
        commands.do_compact,
        "Discards the history before a revision, which can then no longer be read or watched. Current values "
        "are not affected.",
    )
    compact.add_argument(
        "revision", type=_integer(NUMBER_MAX, 1), help="the oldest revision to keep; the history before it is discarded"
    )
    _add_coordination_parsers(command)
    saving = command(
        "backup",
        backup_commands.do_backup,
        "Saves a consistent backup of the keys, users and roles. Keys that are attached to a lease are "
        "omitted, except with --format etcd.",
    )
    saving.add_argument(
        "file",
        help="the backup file to create, which must not exist; - writes to standard output. With --keep, an "
        "existing directory",
    )
    saving.add_argument(
        "--keep",
        type=_deferring_errors(_integer(NUMBER_MAX, 1)),
        metavar="N",
        help="add a verified backup to the directory, and delete this node's older backups beyond the newest N",
    )
    saving.add_argument(
        "--overdue-h",
        type=_deferring_errors(_integer(HOURS_MAX, 1)),
        metavar="HOURS",
        help="make `foodctl check` warn if this backup fails, or if no later backup succeeds within HOURS; needs "
        "--keep, and root on a node",
    )
    saving.add_argument("--no-users", action="store_true", help="omit users and roles from the backup")
    saving.add_argument(
        "--stale",
        action="store_true",
        help="back up without a primary, from the only running node; the backup may lack recent writes",
    )
    saving.add_argument(
        "--format",
        choices=("food", "etcd"),
        default="food",
        help="the file format (default: food). etcd writes a snapshot that etcd can restore, including leases "
        "and their keys, and needs temporary space in TMPDIR (default: /var/tmp)",
    )
    checking = command(
        "check-backup",
        backup_commands.do_check_backup,
        "Checks that a backup is complete and undamaged, or that food can import an etcd snapshot.",
    )
    checking.add_argument("file", help="the backup or etcd snapshot to check; - reads from standard input")
    restoring = command(
        "restore",
        backup_commands.do_restore,
        "Loads a backup or an etcd snapshot into a new, empty cluster, or with --replace into one that is in use. If "
        "it is interrupted, run the same command again.",
    )
    restoring.add_argument(
        "file",
        nargs="?",
        help="the backup or etcd snapshot to load; - reads from standard input. A pipe is copied to TMPDIR first",
    )
    restoring.add_argument(
        "--replace",
        action="store_true",
        help="replace the cluster's keys with the file's, after saving them in the current directory. Leases, their "
        "keys, users and roles stay, and the file's are left out. Requests fail meanwhile, and food 0.4.0 cannot open "
        "the cluster's data afterwards",
    )
    restoring.add_argument("--yes", action="store_true", help="do not ask for confirmation of --replace")
    restoring.add_argument(
        "--missing",
        action="store_true",
        help="restore into a cluster that has keys, adding only the missing ones; not for etcd snapshots",
    )
    restoring.add_argument(
        "--without",
        action="append",
        default=[],
        metavar="PREFIX",
        help="skip the keys with this prefix (repeatable)",
    )
    checking.add_argument(
        "--without",
        action="append",
        default=[],
        metavar="PREFIX",
        help="also report how many keys `restore --without` would skip for this prefix (repeatable)",
    )
    for subparser in (checking, restoring):
        subparser.add_argument(
            "--no-users", action="store_true", help="skip users and roles, even if that leaves the keys unprotected"
        )
        subparser.add_argument(
            "--no-hash",
            action="store_true",
            help="accept an etcd snapshot that has no SHA-256 checksum, such as a copy of etcd's member/snap/db",
        )
    restoring.add_argument(
        "--above",
        type=_integer(ABOVE_MAX),
        default=0,
        metavar="REVISION",
        help="make the restored cluster's revisions start above REVISION; give the highest revision that any client "
        "may have seen",
    )
    restoring.add_argument(
        "--give-up",
        action="store_true",
        help="abort an unfinished restore; takes no file. After --replace, this goes back to the saved keys. "
        "Otherwise, keys already loaded from an etcd snapshot are deleted, and those from a food backup remain",
    )
    _add_setup_parser(command)
    status = command(
        "status",
        commands.do_status,
        "Shows each member's role, epoch (Raft term), log position, lag, promotion score and time in its role, "
        "and whether a failover would work.",
    )
    status.add_argument("--watch", action="store_true", help="refresh every second, until Ctrl-C")
    history = command(
        "history",
        commands.do_history,
        "Shows recent promotions: when, the previous primary, the cause, and the downtime.",
    )
    history.add_argument(
        "--stale", action="store_true", help="read from any node, even without a primary; the result may be out of date"
    )
    command(
        "check",
        commands.do_check,
        "Prints one line for monitoring systems, with the exit codes of Nagios: 0 (OK); 1 (WARNING) if food "
        "serves but is degraded, for example by a missing member; 2 (CRITICAL) if no primary serves, commits are "
        "stalled, an etcd import is unfinished, the quota is reached, the primary's disk is full or a certificate has "
        "expired; 3 (UNKNOWN).",
    )
    doctor = command(
        "doctor",
        _do_doctor,
        "Checks the cluster's configuration, and prints one line for each finding, with the command that fixes it. "
        "Exits with 1 during an outage, or if a finding endangers data or failover. Run it as root on a node; it "
        "changes nothing.",
    )
    doctor.add_argument(
        "--pause",
        action="store_true",
        help="also estimate how long the loss of each node would stop writes, and name settings that shorten it",
    )
    switchover = command(
        "switchover",
        _do_switchover,
        "Asks Pacemaker to promote another node that is in sync, and waits until it serves. It leaves no "
        "constraint behind. Run it as root on a node.",
    )
    switchover.add_argument("node", nargs="?", help="the new primary (default: any node that may be promoted)")
    restart = command(
        "restart",
        _do_restart,
        "Restarts food on one node at a time, and on the primary last, after a switchover. Before each step it waits "
        f"until all members are in sync and a failover would work, for up to {RESTART_S:g} s or --timeout. It stops at "
        "the first node that does not come back. It leaves no constraint behind, and can be run again after an "
        "interruption. Run it as root on a node.",
    )
    restart.add_argument("nodes", nargs="*", metavar="node", help="restart only these nodes (default: all)")
    restart.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    _add_member_parsers(
        command("member", commands.do_member_list, "Shows and changes the member list: the nodes that vote on writes.")
    )
    users.add_parsers(lambda name, text: _add_subcommands(command(name, users.do_auth_status, text), name))
    key = command(
        "client-key",
        commands.do_client_key,
        "Creates a key file, which clients on other machines need to connect. Run it on a node.",
    )
    key.add_argument(
        "file", nargs="?", help="write to this new file, readable only by its owner (default, or -: standard output)"
    )
    key.add_argument(
        "--user",
        help="create a revocable key that authenticates as this user (default: the key that all clients share)",
    )
    report = command(
        "collect", commands.do_collect, "Gathers this node's diagnostics for a bug report, without data or secrets."
    )
    report.add_argument(
        "file", nargs="?", help="write to this new file, readable only by its owner (default, or -: standard output)"
    )
    measure = command(
        "bench",
        commands.do_bench,
        "Measures writes (or reads) per second, with one connection per client. It writes temporary keys under "
        "bench/, and deletes them afterwards.",
    )
    measure.add_argument(
        "--clients",
        type=_counts,
        default=[1, 64, 500],
        metavar="N,…",
        help="numbers of concurrent clients, one run each (default: 1,64,500)",
    )
    measure.add_argument(
        "--seconds", type=_positive, default=5.0, help="duration of each run, in seconds (default: %(default)s)"
    )
    measure.add_argument(
        "--value-bytes",
        type=_integer(VALUE_BYTES_MAX),
        default=100,
        help="size of each value, in bytes (default: %(default)s)",
    )
    measure.add_argument("--reads", action="store_true", help="measure linearizable reads instead of writes")
    return top


def _list_commands(options: argparse.Namespace) -> int:
    print(f"usage: {SYNOPSIS}\n\n{COMMANDS}", end="")
    return USAGE


def _do_setup(options: argparse.Namespace) -> int:
    from food.foodctl.setup.command import do_setup  # imported late, because it loads the doctor's modules

    return do_setup(options)


def _do_doctor(options: argparse.Namespace) -> int:
    from food.foodctl.doctor.command import do_doctor  # a dozen modules, which other commands need not load

    return do_doctor(options)


def _do_switchover(options: argparse.Namespace) -> int:
    from food.foodctl.switchover import do_switchover  # imported late, because it loads the doctor's modules

    return do_switchover(options)


def _do_restart(options: argparse.Namespace) -> int:
    from food.foodctl.restart.command import do_restart  # imported late, because it loads the doctor's modules

    return do_restart(options)


def _example(command: str) -> str:
    return f"Example: foodctl {EXAMPLES.get(command, command)}"


def _add_common_options(to: argparse.ArgumentParser, suppress: dict[str, Any]) -> None:
    to.add_argument(
        "--endpoints",
        metavar="HOST:PORT,…",
        help="nodes to contact; PORT is the resource's `port` parameter plus 2 (default: $FOOD_ENDPOINTS, else "
        "the local instance)",
        **suppress,
    )
    to.add_argument(
        "--key-file",
        metavar="FILE",
        help="key file from `foodctl client-key`, for access from other machines (default: $FOOD_KEY_FILE, "
        "else the local instance's key)",
        **suppress,
    )
    to.add_argument(
        "--id", help="the ID of the Pacemaker resource, if several food resources run on this machine", **suppress
    )
    to.add_argument(
        "--timeout",
        type=_positive,
        metavar="SECONDS",
        help=f"timeout for each request (default: the cluster's parameter failover_s plus {MARGIN_S}, and at least "
        f"{TIMEOUT_S:g}; check, doctor, history, collect and bench ignore failover_s); "
        "for the whole command in the case of `member` "
        f"(default: {WAIT_S:g}) and switchover (default: {SWITCHOVER_S:g}); for each wait of restart",
        **suppress,
    )
    how = "output format: text, or json for scripts (default: text)"
    to.add_argument("-w", "--output", choices=["text", "json"], help=how, **(suppress or {"default": "text"}))


def _add_subcommands(group: argparse.ArgumentParser, group_name: str) -> Callable[..., argparse.ArgumentParser]:
    """Give a command subcommands, and return a function that adds one."""
    verbs = group.add_subparsers(metavar="SUBCOMMAND")

    def list_verbs(options: argparse.Namespace) -> int:
        group.print_help(sys.stderr)
        return USAGE

    group.set_defaults(run=list_verbs)

    def verb(name: str, run: Callable[[argparse.Namespace], int], text: str) -> argparse.ArgumentParser:
        subparser = verbs.add_parser(name, help=text, description=text, epilog=_example(f"{group_name} {name}"))
        _add_common_options(subparser, {"default": argparse.SUPPRESS})
        subparser.set_defaults(run=run, op=name)
        return subparser

    return verb


def _add_setup_parser(command: Callable[..., argparse.ArgumentParser]) -> None:
    setup = command(
        "setup",
        _do_setup,
        "Creates the clone with the settings for production, or adds what an existing one lacks. It shows its plan "
        "and asks, and refuses a cluster in which the doctor would still find a danger. It applies the whole plan or "
        f"nothing, waits for up to {SETUP_S:g} s or --timeout until a failover would work, and lists what is left to "
        "do. Run it as root on a node, also again after an interruption. --id names the resource (default: the only "
        "one, or food).",
    )
    setup.add_argument(
        "parameters",
        nargs="*",
        metavar="NAME=VALUE",
        help="a resource parameter; an empty value unsets it. Turning etcd_port on also sets etcd_local=group, unless "
        "you give etcd_local",
    )
    setup.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    setup.add_argument("--dry-run", action="store_true", help="only show the plan")
    setup.add_argument(
        "--allow-restart", action="store_true", help="with --yes: permit a change that restarts food on all nodes"
    )
    setup.add_argument(
        "--fence-s",
        type=_duration(FENCE_S_MAX),
        metavar="SECONDS",
        help="how long the fence device takes to turn a node off, which determines failover_s and the fencing delay "
        "of two nodes (default: 3, and 5 until it reports success; with sbd, its msgwait)",
    )
    setup.add_argument(
        "--shorten-delay",
        action="store_true",
        help="also lower fencing delays and failover_s if they are longer than the fence device needs",
    )


def _add_coordination_parsers(command: Callable[..., argparse.ArgumentParser]) -> None:
    watch = command("watch", coordination.do_watch, "Prints each change to the keys as it happens.")
    watch.add_argument("prefix", nargs="?", default="", help="watch only keys with this prefix (default: all keys)")
    watch.add_argument(
        "--exact", action="store_true", help="treat the prefix argument as a single key, and watch only that key"
    )
    watch.add_argument("--from", dest="start", default="", metavar="KEY", help="start at this key")
    watch.add_argument("--to", dest="end", metavar="KEY", help="stop before this key")
    watch.add_argument(
        "--after",
        type=_count,
        metavar="REVISION",
        help="start with the changes after this revision (default: only new changes)",
    )
    watch.add_argument(
        "--cluster",
        default="",
        metavar="NAME",
        help="with --after: fail if the cluster has been re-created since that revision. NAME is the "
        "`cluster` field that -w json printed with that revision",
    )
    watch.add_argument("--count", type=_count, metavar="N", help="exit after N changes")
    txn = command(
        "txn",
        coordination.do_txn,
        "Runs several operations atomically, if all conditions hold. "
        f"{coordination.CONDITION[0].upper()}{coordination.CONDITION[1:]}; {coordination.OPERATION}. "
        "Each TEXT is split into words as by a shell, so quote a key or value that has spaces, quotation marks or "
        """backslashes: --then "put k '{\\"a\\": 1}'".""",
    )
    for option, where, text in (
        ("--if", "when", "a condition that must hold"),
        ("--then", "then", "an operation to run if all conditions hold"),
        ("--else", "otherwise", "an operation to run if a condition does not hold"),
    ):
        txn.add_argument(option, dest=where, action="append", default=[], metavar="TEXT", help=f"{text} (repeatable)")
    _add_lease_parsers(
        command(
            "lease",
            coordination.do_lease_list,
            "Manages leases. A lease that is not renewed expires, and its keys are deleted.",
        )
    )
    ttl = (
        "the TTL of the lock's lease, which is how long others wait if this machine dies; the command is stopped "
        "if a failover takes about two thirds of this time (default: long enough for the cluster's parameter "
        f"failover_s, and at least {TTL_S:g})"
    )
    for name, run, text in (
        ("lock", coordination.do_lock, "Waits for a lock, runs a command while holding it, and releases it."),
        ("elect", coordination.do_elect, "Runs a command on one machine at a time: when one dies, another takes over."),
    ):
        lock = command(
            name, run, f"{text} Without a command, it holds the lock until Ctrl-C. Put options before the key."
        )
        lock.add_argument("--ttl", type=_ttl, metavar="SECONDS", help=ttl)
        lock.add_argument(
            "--name", help="the holder's name, stored as the key's value (default: host name and process ID)"
        )
        if name == "lock":
            lock.add_argument(
                "--wait",
                type=_seconds,
                metavar="SECONDS",
                help="exit with 1 if the lock is not acquired within this time (default: wait indefinitely)",
            )
        lock.add_argument("key", help="the key that represents the lock; all contenders use the same one")
        lock.add_argument(
            "command",
            nargs=argparse.REMAINDER,
            help="the command to run, with its arguments. It gets a fencing token in $FOOD_TOKEN, and SIGTERM "
            "if the lock is lost",
        )


def _add_lease_parsers(lease: argparse.ArgumentParser) -> None:
    verb = _add_subcommands(lease, "lease")
    verb("list", coordination.do_lease_list, "Prints the IDs of all leases.")
    grant = verb("grant", coordination.do_lease_grant, "Creates a lease and prints its ID, for `put --lease`.")
    grant.add_argument("seconds", type=_ttl, help="the lease's time to live in seconds, at least 1")
    for name, run, text in (
        ("renew", coordination.do_lease_renew, "Resets a lease to its full time to live."),
        ("revoke", coordination.do_lease_revoke, "Revokes a lease and deletes its keys."),
        ("show", coordination.do_lease_show, "Shows a lease's remaining time and its keys."),
    ):
        verb(name, run, text).add_argument("lease", type=_lease, help="the ID that `lease grant` printed")


def _add_member_parsers(member: argparse.ArgumentParser) -> None:
    verb = _add_subcommands(member, "member")
    verb("list", commands.do_member_list, "Shows the voting members, and the learners, which do not vote.")
    for name, text in (
        ("add", "Adds a node to the voting members, once it has caught up with the primary."),
        ("remove", "Removes a node from the voting members."),
        (
            "replace",
            "Replaces a member that has lost its disk: takes the node's lost copy of the data off the member list, and "
            "gives its new copy a vote.",
        ),
    ):
        subparser = verb(name, commands.do_member_change, text)
        subparser.add_argument("node", help="the node's name, as `foodctl status` shows it")
        subparser.add_argument(
            "--force",
            action="store_true",
            help="make the change even if writes must then wait for members to catch up, or if the new member has "
            "too little memory",
        )
    for name, text in (
        (
            "bootstrap",
            "Creates an empty cluster from a subset of Corosync's nodes, or after all nodes have lost their data.",
        ),
        ("found", "The former name of `member bootstrap`, with the same effect."),
    ):
        first = verb(name, commands.do_member_bootstrap, text)
        first.add_argument(
            "nodes",
            nargs="+",
            metavar="node",
            help="the node names of the new cluster's members; none of them may hold data",
        )
        first.add_argument(
            "--yes",
            action="store_true",
            help="confirm that the other nodes never held this cluster's data, and that any data which the "
            "named nodes have lost may be abandoned",
        )
    last = verb(
        "survive",
        commands.do_member_survive,
        "Forces the last node with data to continue as the only member, after all other members' disks are "
        "permanently lost. Writes that it lacks are lost.",
    )
    last.add_argument(
        "--yes",
        action="store_true",
        help="confirm that writes held only by the other members will be lost for good, even if their disks come back",
    )


# argparse prints the message of an ArgumentTypeError. For a ValueError it would only print the function's name.


def _duration(maximum: int, zero: bool = False) -> Callable[[str], float]:
    """Return an argparse type for seconds up to `maximum`. It accepts 0 only if `zero` is true."""

    def seconds(text: str) -> float:
        try:
            value = float(text)
        except ValueError:
            value = -1.0
        if not 0 <= value <= maximum or not (value or zero):
            minimum = "from 0" if zero else "above 0"
            raise argparse.ArgumentTypeError(
                f"{text}: expected a number of seconds {minimum} up to {maximum}, such as 2.5"
            )
        return value

    return seconds


_positive, _seconds, _ttl = _duration(WAIT_S_MAX), _duration(WAIT_S_MAX, zero=True), _duration(TTL_S_MAX)


def _integer(maximum: int, minimum: int = 0) -> Callable[[str], int]:
    """Return an argparse type for integers from `minimum` to `maximum`."""

    def number(text: str) -> int:
        try:
            value = int(text)
        except ValueError:
            value = minimum - 1
        if not minimum <= value <= maximum:
            raise argparse.ArgumentTypeError(f"{text}: expected a whole number from {minimum} to {maximum}")
        return value

    return number


def _deferring_errors(parse: Callable[[str], int]) -> Callable[[str], int | argparse.ArgumentTypeError]:
    """Wrap an argparse type so that it returns its ArgumentTypeError as the option's value.

    The command then runs despite the invalid value, so that a scheduled backup can report it to monitoring.
    """

    def value_or_error(text: str) -> int | argparse.ArgumentTypeError:
        try:
            return parse(text)
        except argparse.ArgumentTypeError as error:
            return error

    return value_or_error


_count, _lease = _integer(NUMBER_MAX), _integer(NUMBER_MAX, -NUMBER_MAX - 1)


def _counts(text: str) -> list[int]:
    """Parse the comma-separated client counts of `bench --clients`."""
    try:
        counts = [int(part) for part in text.split(",") if part.strip()]
    except ValueError:
        counts = []
    if not counts or not all(0 < count <= CLIENTS_MAX for count in counts):
        raise argparse.ArgumentTypeError(f"{text}: expected numbers from 1 to {CLIENTS_MAX}, separated by commas")
    return counts
