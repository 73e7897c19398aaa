"""Run the unmodified agent, guardian, daemon or foodctl, and make it crash or fail at a failpoint.

    python tests/faults/failpoints.py [agent|guardian|foodctl] ARGUMENTS…      (without a name: the daemon)

food has no hooks for this: each function in the table below is wrapped here, and nothing else is changed. The file
`armed` in the directory FOOD_FAILPOINTS lists the failpoints to trigger in order, one name and call number per line.
After the last one, the file is renamed to `hit`. Without the file, the program runs normally.
"""

import errno
import functools
import importlib
import os
import re
import signal
import sys
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parents[2]
DIRECTORY = os.environ.get("FOOD_FAILPOINTS", "/nonexistent")
ARMED, HIT = f"{DIRECTORY}/armed", f"{DIRECTORY}/hit"
LATE_S = 0.01
_open, _rename, _kill = os.open, os.rename, os.kill  # originals, because the table wraps some of these


class Point(NamedTuple):
    """A function, and what happens there: `side` says whether before its work or after it, `mode` says what:

    die     the process is killed               late    it is killed a moment later
    both    its guardian is killed, too         all     the processes of all nodes are killed
    parent  only the guardian is killed         skip    the call does nothing
    pass    nothing, but the point counts as reached
    else    the call raises this error; "os EIO" is an OSError
    """

    process: str
    step: str
    target: str  # module:function, or module:Class.method
    provoke: str  # how to make the process reach this point (provocations.py)
    where: str = ""  # only calls whose arguments match this pattern
    side: str = "before"
    mode: str = "die"
    expected_text: str = ""  # text that a log or an exit reason must contain
    at: int = 1  # which call

    @property
    def name(self) -> str:
        return f"{self.process}-{self.step}-{self.side}-{self.mode}".replace(" ", "-")


def _sides(process: str, *rows: tuple[str, ...]) -> list[Point]:
    """Return two failpoints per row: the process dies before the call, and after it."""
    return [
        Point(process, step, target, provoke, "".join(where), side)
        for step, target, provoke, *where in rows
        for side in ("before", "after")
    ]


def _failures(process: str, *rows: tuple[Any, ...]) -> list[Point]:
    return [Point(process, *row) for row in rows]


STORE, DAEMON, TRANSPORT = (
    "food.daemon.storage.store:Store.",
    "food.daemon.daemon:Daemon.",
    "food.daemon.net.transport:Transport.",
)
DATABASE, SEGMENTS = "food.daemon.storage.database:Database.", "food.daemon.storage.segments:Segments."
STAGING = "food.daemon.storage.staging:Staging."
GUARDIAN, CLI_START = "food.guardian.guardian:Guardian.", "food.guardian.cli_runner:CliProcess.__init__"
CLI_DONE, CHILD = "food.guardian.reconciler:Reconciler.on_job_done", "food.guardian.daemon_process:DaemonProcess."
ADOPTION, LINK = "food.guardian.adoption:Adoption.", "food.guardian.daemon_link:DaemonLink."
RUN_DIR, PIPE = "food.guardian.run_directory:RunDirectory.", "food.daemon.control.guardian_pipe:GuardianPipe."
EXECUTE, REPORTER = DATABASE + "execute", "food.guardian.crash_reporter:CrashReporter."
SEND_PART = "food.daemon.net.transport:_send_part"
# A lone command's statement is a transaction of its own.
BEGIN, COMMIT = "BEGIN|INTO log", "'COMMIT'|INTO log"
NOT_SAVED, UNEXPECTED = "saving failed", "unexpected error"
IO, BUSY, FULL = "sqlite SQLITE_IOERR", "sqlite SQLITE_BUSY", "sqlite SQLITE_FULL"

POINTS = [
    # --- The daemon: a write ---
    *_sides(
        "daemon",
        ("publish", DAEMON + "publish", "write at primary", "Append"),
        ("save", STORE + "save", "write at primary"),
        ("begin", EXECUTE, "write at primary", BEGIN),
        ("log-row", STORE + "_append", "write at primary"),
        ("commit", EXECUTE, "write at primary", COMMIT),
        ("backup-commit", EXECUTE, "write at backup", COMMIT),
        ("count", "food.core.replica:Replica.saved", "write at primary"),
        ("acknowledge", DAEMON + "send", "write at backup", "Ack"),
        ("answer", DAEMON + "reply", "write at primary", "Result"),
        ("segments", SEGMENTS + "append", "write at primary"),
        ("sweep", SEGMENTS + "_sweep", "write at primary"),
        ("session-rows", DATABASE + "replace_rows", "write at backup", "'sessions'"),
        ("state-meta", STORE + "_put_meta", "write at primary", "'state'"),
        ("checkpoint", EXECUTE, "write at primary", "wal_checkpoint"),
        ("compact", EXECUTE, "write at backup", "AND last <="),
        ("cut-tail", STORE + "_truncate", "cut a tail"),
        ("delete-sessions", DATABASE + "execute_many", "write at backup", "DELETE FROM sessions"),
        ("swept", EXECUTE, "write at primary", "DELETE FROM segments"),
    ),
    # --- Start and stop ---
    *_sides(
        "daemon",
        ("hello", PIPE + "receive_hello", "start"),
        ("check-wal", "food.daemon.storage.sqlite_wal:find_damage", "start"),
        ("open", STORE + "_try_to_open", "start"),
        ("starts", STORE + "_put_meta", "start", "'starts'"),
        ("life", STORE + "_put_meta", "start", "'seen "),
        ("bind", TRANSPORT + "_bind_tcp", "start"),
        ("control-socket", TRANSPORT + "_bind_ipc", "start", "control.sock"),
        ("loop", TRANSPORT + "wait", "start"),
        ("role", PIPE + "send", "start", "'role'"),
        ("close-store", STORE + "close", "stop"),
        ("close-sockets", TRANSPORT + "close", "stop"),
    ),
    # --- Changes of role ---
    *_sides(
        "daemon",
        ("promise", STORE + "_put_meta", "promote", "'promise'"),
        ("seal", DAEMON + "send", "promote", r"Seal\("),
        ("sealed", DAEMON + "send", "promote another", r"Sealed\("),
        ("score-order", PIPE + "request", "promote", "'score': 1000"),
        ("promoted", "food.daemon.control.agent_requests:send_reply", "promote"),
        ("demote", "food.core.failover.leadership:Leadership.demote", "demote"),
        ("demoted", "food.daemon.control.agent_requests:send_reply", "demote"),
    ),
    # --- A takeover ---
    *_sides(
        "daemon",
        ("interim-promise", STORE + "_put_meta", "take over", "'promise'"),
        ("alone-row", STORE + "_append", "take over", "kind=(2|<Kind.MEMBERS)"),
        ("interim-answer", DAEMON + "reply", "take over", "Result"),
    ),
    # --- Snapshots ---
    *_sides(
        "daemon",
        ("stage", STAGING + "add", "fall behind", "number=2,"),
        ("install", STORE + "_install_snapshot", "fall behind"),
        ("rename-table", EXECUTE, "fall behind", "staged_sessions RENAME TO sessions"),
        ("tidy", EXECUTE, "fall behind", "DROP TABLE discarded"),
        ("discard-half", STAGING + "_discard_table", "start with half a snapshot", "staged_segments"),
        ("donate", "food.core.raft.snapshot:SnapshotSender.chunk", "let another fall behind"),
    ),
    # --- Quarantine, members, parameters and keys ---
    *_sides(
        "daemon",
        ("set-aside", "food.daemon.storage.opening:quarantine", "damage the store"),
        ("set-aside-database", "os:rename", "damage the store", r"food\.db'"),
        ("create", STORE + "_create", "damage the store"),
        ("propose-members", "food.core.replica:Replica.change_members", "change members"),
        ("members-row", STORE + "_append", "change members at backup", "kind=(2|<Kind.MEMBERS)"),
        ("new-members", DAEMON + "_update_addresses", "change members"),
        ("settings", DAEMON + "_apply_settings", "reload"),
        ("rekey", TRANSPORT + "change_keys", "change keys"),
    ),
    # --- The guardian ---
    *_sides(
        "guardian",
        ("run-directory", "food.guardian.guardian:make_owned_directory", "start"),
        ("key", "food.shared.security.encryption_keys:read_secret", "start"),
        ("apply-reload", GUARDIAN + "apply_reload", "reload"),
        ("lock", "food.guardian.locks:acquire", "start", "guardian.lock"),
        ("sign", "food.guardian.locks:write_holder", "start"),
        ("daemon-lock", "food.guardian.locks:acquire", "start", "daemon.lock"),
        ("fork", "food.guardian.daemon_process:start_daemon", "start"),
        ("attribute-names", RUN_DIR + "write_attribute_names", "start"),
        ("detach", GUARDIAN + "redirect_stdio", "start"),
        ("node-list", CLI_START, "start", "corosync-cmapctl"),
        ("greet", CHILD + "send", "start", "'hello'"),
        ("first-score", CLI_START, "start", "crm_master.*'-v'"),
        ("attribute", CLI_START, "start", "attrd_updater.*'-U'"),
        ("score", CLI_START, "promote", "crm_master.*'1000'"),
        ("score-written", CLI_DONE, "promote", "set_score 1000"),
        ("lower-score", CLI_DONE, "demote", "set_score"),
        ("reload", GUARDIAN + "reload", "reload"),
        ("death", GUARDIAN + "daemon_died", "kill the primary's daemon"),
        ("moving", RUN_DIR + "write_failover_marker", "kill the primary's daemon"),
        ("reason", "os:rename", "kill the primary's daemon", "reason.new"),
        ("delete-score", CLI_START, "kill the primary's daemon", "crm_master.*'-D'"),
        ("score-deleted", CLI_DONE, "kill the primary's daemon", "delete_score"),
        ("report", CLI_START, "kill a backup's daemon", "crm_resource.*'--fail'"),
        ("terminate", CHILD + "signal", "stop"),
        ("stop-score", CLI_START, "stop", "crm_master.*'-D'"),
        ("last-file", RUN_DIR + "remove", "stop", "'attributes'"),
        ("clear", CLI_START, "stop without guardian", "crm_master.*'-D'"),
        ("cleared", RUN_DIR + "remove", "stop without guardian", "'attributes'"),
        ("take-over", GUARDIAN + "replace_killed_guardian", "kill the guardian"),
    ),
    Point("guardian", "exec", "os:execve", "start", expected_text="signal 9"),  # the child that becomes the daemon
    Point("guardian", "forked", "signal:set_wakeup_fd", "start", where=r"^\(-1,", mode="parent"),
    Point(
        "guardian", "reload-key", "food.shared.security.encryption_keys:read_secret", "reload", mode="both"
    ),  # in a child
    # --- The agent, and an operator's command ---
    *_sides(
        "agent",
        ("is-up", "agent:confirm_ready", "start"),
        ("spawn", "agent:spawn_food", "start"),
        ("complaint", "agent:read_until_eof", "start"),
        ("end", "agent:terminate_processes", "stop"),
        ("terminate", "agent:signal_holder", "stop", ", 15"),
        ("clear", "agent:run_food", "stop without guardian", "--clear"),
        ("promote", "agent:request", "promote"),
        ("demote", "agent:request", "demote"),
        ("mark-demoted", "agent:mark_demoted", "demote the dead"),
        ("reload", "agent:request", "reload"),
    ),
    Point("agent", "promoting", "zmq:Socket.poll", "promote", mode="late"),  # the request has been sent
    Point("agent", "demoting", "zmq:Socket.poll", "demote", mode="late"),
    *_sides("foodctl", ("members", "food.client:Client.change_members", "change members")),
    # --- Guardian and daemon die together, or all nodes ---
    Point("daemon", "publish", DAEMON + "publish", "write at primary", "Append", "after", "both"),
    Point("daemon", "commit", EXECUTE, "write at primary", COMMIT, "before", "both"),
    Point("daemon", "commit", EXECUTE, "write at primary", COMMIT, "after", "both"),
    Point("daemon", "acknowledge", DAEMON + "send", "write at backup", "Ack", "after", "both"),
    Point("daemon", "promise", STORE + "_put_meta", "promote", "'promise'", "after", "both"),
    Point("daemon", "score-order", PIPE + "request", "promote", "'score': 1000", "after", "both"),
    Point("daemon", "demoted", "food.daemon.control.agent_requests:send_reply", "demote", "", "after", "both"),
    Point("daemon", "install", STORE + "_install_snapshot", "fall behind", "", "after", "both"),
    Point("daemon", "close-store", STORE + "close", "stop", "", "after", "both"),
    Point("daemon", "publish", DAEMON + "publish", "write at primary", "Append", "after", "all"),
    Point("daemon", "commit", EXECUTE, "write at primary", COMMIT, "before", "all"),
    Point("daemon", "acknowledge", DAEMON + "send", "write at backup", "Ack", "after", "all"),
    Point("daemon", "backup-commit", EXECUTE, "write at backup", COMMIT, "before", "all"),
    Point("daemon", "answer", DAEMON + "reply", "write at primary", "Result", "after", "all"),
    Point("daemon", "compact", EXECUTE, "write at primary", "AND last <=", "after", "all"),
    Point("daemon", "promise", STORE + "_put_meta", "promote", "'promise'", "before", "all"),
    Point("daemon", "promoted", "food.daemon.control.agent_requests:send_reply", "promote", "", "after", "all"),
    # --- Calls that fail ---
    *_failures(
        "daemon",
        ("begin", EXECUTE, "write at primary", BEGIN, "before", BUSY, NOT_SAVED),
        ("log-row", STORE + "_append", "write at primary", "", "before", FULL, NOT_SAVED),
        ("segments", EXECUTE, "write at backup", "INTO segments", "after", IO, NOT_SAVED),
        ("commit", EXECUTE, "write at primary", COMMIT, "before", IO, NOT_SAVED),
        ("commit", EXECUTE, "write at primary", COMMIT, "after", IO, NOT_SAVED),
        ("checkpoint", EXECUTE, "write at primary", "wal_checkpoint", "before", IO, "checkpoint"),
        ("install", STORE + "_install_snapshot", "fall behind", "", "after", IO, NOT_SAVED),
        ("room", "os:statvfs", "write at primary", "", "before", "os EIO", "free disk space"),
        ("aside", "os:rename", "damage the store", r"food\.db'", "after", "os EIO", "also failed"),
        ("bind", TRANSPORT + "_bind_tcp", "start", "", "before", "zmq EMFILE", UNEXPECTED),
        ("lose-publish", TRANSPORT + "publish", "write at primary", "", "before", "skip"),
        ("lose-send", TRANSPORT + "send", "write at backup", "", "before", "skip"),
        ("first-part", SEND_PART, "write at primary", ", 3, {", "before", "zmq EAGAIN"),
        ("last-part", SEND_PART, "lose half a reply", "", "before", "zmq EAGAIN", UNEXPECTED),
        ("send", SEND_PART, "write at primary", "", "before", "zmq ENOBUFS", UNEXPECTED),
        ("link", "socket:socket.send", "write at primary", "", "before", "os EAGAIN"),
        ("log-line", "food.shared.logger:Logger._write", "start", "", "before", "os ENOSPC"),
    ),
    *_failures(
        "guardian",
        ("log-line", "food.shared.logger:Logger._write", "start", "", "before", "os ENOSPC"),
        ("link", "socket:socket.send", "reload", "", "before", "os EAGAIN"),
        ("lock", "fcntl:flock", "start", "", "before", "os ENOLCK", "guardian.lock"),
        ("tools-lock", "fcntl:flock", "start", "", "before", "os ENOLCK", "tools.lock", 2),
        ("daemon-lock", "fcntl:flock", "start", "", "before", "os ENOLCK", "daemon.lock", 3),
        ("fork", "os:fork", "start", "", "before", "os EAGAIN", "Resource temporarily unavailable"),
        ("successor", REPORTER + "start", "start", "", "before", "os EAGAIN", "start the crash reporter"),
        ("names", RUN_DIR + "write_attribute_names", "start", "", "before", "os ENOSPC", "No space"),
        ("note", RUN_DIR + "write_attribute_names", "start", "", "before", "os ENOSPC", "No space", 2),
        ("reason", "os:rename", "kill the primary's daemon", "reason.new", "before", "os EIO", "the daemon exited"),
        ("spawn", "food.guardian.cli_runner:_spawn", "promote", "crm_master", "before", "os EAGAIN"),
        ("pipe", CLI_START, "promote", "crm_master", "before", "os EMFILE", "Too many open files"),
        ("hear", LINK + "read", "reload", "", "before", "os EIO", "the guardian failed"),
        ("key", "os:fstat", "reload", "", "before", "os EIO", "Input/output error"),
    ),
    *_failures(
        "agent",
        ("spawn", "os:posix_spawn", "start", "", "before", "os EAGAIN", "Resource temporarily unavailable"),
        ("clear", "os:posix_spawn", "stop without guardian", "", "before", "os EAGAIN"),  # tried again
    ),
]
# For a daemon that is started outside Pacemaker, adopted and released.
EXTERNAL = [
    *_sides(
        "guardian",
        ("adopt", "os:rename", "adopt", "adopting"),
        ("adopted-names", RUN_DIR + "write_attribute_names", "adopt"),
        ("release-score", CLI_START, "release", "crm_master.*'-D'"),
        ("released", ADOPTION + "release", "release"),
        ("forget", RUN_DIR + "remove", "release", "'adopted'"),
        ("succeed", ADOPTION + "clear_predecessor", "succeed"),
        ("succeed-score", CLI_START, "succeed", "crm_master.*'-D'"),
    ),
    *_sides(
        "agent", ("adopt", "agent:request", "adopt", "'adopt'"), ("release", "agent:request", "release", "'release'")
    ),
]
# Not tested on their own: provocations.py needs them to reach other failpoints.
STEPS = [
    Point("daemon", "lose-append", DAEMON + "publish", "", "Append", "before", "skip"),
    Point("daemon", "whole-save", STORE + "_on_durable", "", "", "after"),  # "commit" may trigger within a transaction
    Point("daemon", "first-part", SEND_PART, "", ", 3, {", "after", "pass"),
    Point("daemon", "half-snapshot", STORE + "save", "", r"staged=\[StagedChunk.*snapshot=None", "after"),
]
BY_NAME = {point.name: point for point in POINTS + EXTERNAL + STEPS}
assert len(BY_NAME) == len(POINTS + EXTERNAL + STEPS), "duplicate failpoint names"

_passes: Counter[str] = Counter()


def arm(directory: Path, *lines: tuple[Point, int]) -> None:
    """Arm the failpoints so that they trigger in sequence, each at the given call number."""
    (directory / "hit").unlink(missing_ok=True)
    text = "".join(f"{point.name} {at}\n" for point, at in lines)
    (directory / "arming").write_text(text)
    (directory / "arming").rename(directory / "armed")


def _reach(process: str, target: str, side: str, arguments: tuple[object, ...]) -> bool:
    """Trigger this failpoint if it is armed and due. Return True if the call must be skipped."""
    try:
        descriptor = _open(ARMED, os.O_RDONLY | os.O_CLOEXEC)
    except OSError:
        return False
    lines = os.read(descriptor, 4096).decode().splitlines()
    os.close(descriptor)
    name, at = lines[0].split()
    point = BY_NAME[name]
    if (point.process, point.target, point.side) != (process, target, side):
        return False
    if not re.search(point.where, repr(arguments)):
        return False
    _passes[lines[0]] += 1
    if _passes[lines[0]] < int(at):
        return False
    _passes.clear()
    if rest := lines[1:]:
        Path(f"{ARMED}.new").write_text("\n".join(rest))
        _rename(f"{ARMED}.new", ARMED)
    else:
        _rename(ARMED, HIT)
    return _trigger(point.mode)


def _trigger(mode: str) -> bool:
    if mode == "all":
        for lock in Path(DIRECTORY).parent.glob("*/run/food/guardian.lock"):
            if (pid := int(lock.read_text())) != os.getppid():  # ours last, since that also kills this process
                _kill(pid, signal.SIGKILL)
    if mode in ("all", "both", "parent"):
        _kill(os.getppid(), signal.SIGKILL)
    if mode == "late":
        time.sleep(LATE_S)
    if mode in ("all", "both", "die", "late"):
        _kill(os.getpid(), signal.SIGKILL)
    if " " in mode:
        raise _error(*mode.split())
    return mode == "skip"


def _error(kind: str, name: str) -> Exception:
    if kind == "os":
        return OSError(getattr(errno, name), os.strerror(getattr(errno, name)))
    if kind == "zmq":
        import zmq

        return zmq.ZMQError(getattr(errno, name))
    import sqlite3

    error = sqlite3.OperationalError(f"{name}, says the test")
    error.sqlite_errorname = name
    return error


def _wrap(process: str, target: str) -> None:
    module, path = target.split(":")
    owner: Any = sys.modules["agent"] if module == "agent" else importlib.import_module(module)
    *parents, name = path.split(".")
    for parent in parents:
        owner = getattr(owner, parent)
    original: Callable[..., Any] = getattr(owner, name)

    @functools.wraps(original)
    def wrapped(*arguments: Any, **more: Any) -> Any:
        if _reach(process, target, "before", (*arguments, more)):
            return None
        result = original(*arguments, **more)
        _reach(process, target, "after", (*arguments, more))
        return result

    static = isinstance(vars(owner).get(name), staticmethod)
    setattr(owner, name, staticmethod(wrapped) if static else wrapped)


def load_agent() -> Any:
    """Load the agent as it is installed. It has one namespace, so wrapping a function affects every caller."""
    from types import ModuleType

    from food.install.agent_bundle import bundle

    module = ModuleType("agent")
    exec(bundle(ROOT / "agent"), vars(module))
    return module


def _small_limits() -> None:
    """Lower the limits so that a second of writes causes flushes, checkpoints, compaction and multi-chunk snapshots."""
    from food.core.catch_up import donor
    from food.core.environment import SizeBounds
    from food.core.raft import replica_state, snapshot
    from food.daemon.storage import database, segments

    # Flushes follow the writes. By time they are rare, because each one sweeps, even on an idle node.
    replica_state.FLUSH_ENTRIES, replica_state.FLUSH_BYTES = 20, 90_000
    SizeBounds.kept_entries, replica_state.KEEP_BYTES = 300, 300_000
    snapshot.CHUNK_BYTES_MAX = 20_000
    donor.SOURCE_IDLE_MS = 300  # else the log is kept for a reader that was killed
    database.CHECKPOINT_BYTES = 256 * 1024
    segments.STORED_MAX, segments.SLACK_BYTES, segments.SWEEP_BYTES_MAX = 0, 0, 10_000  # always something to sweep


def main(process: str, arguments: list[str]) -> int:
    sys.argv[1:] = arguments
    sys.path.insert(0, str(ROOT))
    if process == "agent":
        sys.modules["agent"] = load_agent()
        run = sys.modules["agent"].main
    elif process == "daemon":
        _small_limits()
        from food.daemon.__main__ import main as run
    elif process == "guardian":
        from food.guardian.__main__ import main as run

        process = "check" if "--check" in arguments else process
    else:
        from food.foodctl.command_line import main as run
    for target in dict.fromkeys(point.target for point in BY_NAME.values() if point.process == process):
        _wrap(process, target)
    return run()


if __name__ == "__main__":
    named = sys.argv[1] in ("agent", "guardian", "foodctl")
    status = main(*((sys.argv[1], sys.argv[2:]) if named else ("daemon", sys.argv[1:])))
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)  # the real agent exits this way too
