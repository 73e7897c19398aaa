"""Keep the ports open while a gateway is replaced: it lingers, and passes its listening sockets to the next one.

Rule G3. A lingering gateway passes its listening sockets only to the gateway of the node's current guardian. That new
gateway asks for them once its own daemon has caught up, or after 20 s. The old gateway then sends its clients to the
new one, a few at a time over at most 10 s, and finishes its calls. See also food/guardian/gateway_process.py.

A guardian that changes its gateway's command line also lets the former gateway linger. It keeps only one such gateway
at a time, and ends it when food stops.

The two gateways may be of different versions, and share these files in the run directory:

gateway.lock    held by a lingering gateway, with its PID, so that the agent's next stop can end it
gateway.parent  the PID of the last guardian that was to start a gateway which can take the sockets
ports.sock      where the lingering gateway waits. It sends one JSON packet with the sockets, and disconnects once it
                has closed its own copies
"""

from __future__ import annotations

import array  # noqa: F401  # from Python 3.15 on, send_fds imports it, when an upgrade may have replaced its file
import asyncio
import fcntl
import json
import os
import signal
import socket
from contextlib import ExitStack, suppress
from struct import Struct

from food.gateway.backend.identity import Identity
from food.gateway.listen.listeners import Listeners
from food.gateway.listen.sockets import wait_readable

LOCK_FILE, PARENT_FILE, SOCKET_FILE, GUARDIAN_LOCK = "gateway.lock", "gateway.parent", "ports.sock", "guardian.lock"
DAEMON_LOCK = "daemon.lock"
POLL_S = 0.05
CATCH_UP_S_MAX = 20.0  # how long the next gateway leaves the clients to the lingering one while its own daemon lags
REPLY_S_MAX = 3.5  # then the lingering gateway counts as stalled, as it would under a guardian
EXIT_S_MAX = 5.0  # for a killed gateway to free its ports
SOCKETS_MAX = 253  # the kernel's limit for one packet
PACKET_BYTES_MAX = 4096
CREDENTIALS = Struct("iII")  # PID, user, group


def _unix_socket() -> socket.socket:
    return socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)


def _peer_pid(connection: socket.socket) -> int:
    """Return the PID of the process at the other end, or 0 if it runs as another user."""
    pid, uid, _ = CREDENTIALS.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, CREDENTIALS.size))
    return int(pid) if uid == os.geteuid() else 0


def _read_pid(path: str) -> bytes:
    """Return the first word of a file, or b"" if it is empty. Raises OSError."""
    with open(path, "rb") as file:
        return b"".join(file.read().split()[:1])


def _is_locked(path: str) -> bool:
    try:
        with open(path, "rb") as lock:
            fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _stat_fields(pid: int) -> list[bytes]:
    """Return the fields of /proc/PID/stat, beginning with the state and the parent's PID. Raises OSError."""
    with open(f"/proc/{pid}/stat", "rb") as file:
        return file.read().rpartition(b")")[2].split()


class Lingering:
    """The side of the gateway that is replaced, and that may outlive its guardian."""

    def __init__(self, run_dir: str):
        """Take the lock, which is held until the process exits, and listen for the next gateway. Raises OSError."""
        self._run_dir = run_dir
        # After two crashes in a row, the gateway that this one has replaced may still be finishing its calls.
        if _is_locked(f"{run_dir}/{LOCK_FILE}"):
            with suppress(ProcessLookupError, ValueError):
                os.kill(int(_read_pid(f"{run_dir}/{LOCK_FILE}")), signal.SIGKILL)
        with ExitStack() as on_error:
            lock = os.open(f"{run_dir}/{LOCK_FILE}", os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o644)
            on_error.callback(os.close, lock)
            fcntl.flock(lock, fcntl.LOCK_EX)  # the guardian kills a gateway that waits here for long
            os.ftruncate(lock, 0)
            os.write(lock, b"%d\n" % os.getpid())
            self._server = on_error.enter_context(_unix_socket())
            with suppress(FileNotFoundError):
                os.unlink(f"{run_dir}/{SOCKET_FILE}")
            self._server.bind(f"{run_dir}/{SOCKET_FILE}")
            os.chmod(f"{run_dir}/{SOCKET_FILE}", 0o600)
            self._server.listen()
            on_error.pop_all()
        self._lock_file = os.fstat(lock)

    async def serve_until_replaced(self, listeners: Listeners, identity: Identity, must_end: asyncio.Event) -> bool:
        """Wait for the next gateway, and close the listeners. Return whether that gateway has taken their sockets.

        The wait also ends if `must_end` is set, or if no such gateway will come.
        """
        with self._server, ExitStack() as connections:
            is_replaced = False
            while not is_replaced and not must_end.is_set() and self._expects_successor():
                with suppress(TimeoutError):
                    async with asyncio.timeout(POLL_S):
                        await wait_readable(self._server)
                with suppress(OSError):  # nobody has connected, or that process is gone
                    connection, _ = self._server.accept()
                    is_replaced = self._send_sockets(connection, connections, listeners, identity)
            await listeners.stop_listening()
        return is_replaced

    def _expects_successor(self) -> bool:
        """Return False if another guardian has started whose gateway would not take the sockets, or none at all.

        That is also the answer without the lock file, because no stop could then find this process.
        """
        try:
            # A new guardian empties its lock file, writes the parent file, and then writes the lock file. It may do
            # so between two of these reads.
            names = GUARDIAN_LOCK, PARENT_FILE, GUARDIAN_LOCK
            guardian, parent, guardian_again = (_read_pid(f"{self._run_dir}/{name}") for name in names)
            if guardian and guardian == guardian_again != parent:
                return False
            return os.path.samestat(os.stat(f"{self._run_dir}/{LOCK_FILE}"), self._lock_file)
        except OSError:
            return False

    def _send_sockets(
        self, connection: socket.socket, connections: ExitStack, listeners: Listeners, identity: Identity
    ) -> bool:
        """Send the sockets if the guardian's own child asks for them, and leave its connection to `connections`."""
        with ExitStack() as refusal:
            refusal.enter_context(connection)
            if not (pid := _peer_pid(connection)):
                return False
            parent = _stat_fields(pid)[1]
            if parent != _read_pid(f"{self._run_dir}/{PARENT_FILE}"):
                return False
            packet = json.dumps({"cluster": identity.cluster, "revision": identity.revision}).encode()
            socket.send_fds(connection, [packet], [listener.fileno() for listener in listeners.sockets])
            connections.push(refusal.pop_all())
        return True


def is_daemon_loading(run_dir: str, identity: Identity) -> bool:
    """Return whether this node's daemon runs, but does not answer yet. Its guardian limits how long that may last."""
    return identity.status.node is None and _is_locked(f"{run_dir}/{DAEMON_LOCK}")


async def take_sockets(run_dir: str, identity: Identity) -> list[socket.socket]:
    """Return the listening sockets of a lingering gateway, or [] if there is none.

    This first waits for the local daemon, because until it has caught up, that gateway serves the clients better.
    """
    clock = asyncio.get_running_loop().time
    deadline, revision = clock() + CATCH_UP_S_MAX, None
    while _is_locked(f"{run_dir}/{LOCK_FILE}") and clock() < deadline:
        await identity.refresh()
        if identity.status.reaches_primary:
            revision = await identity.newest_revision() if revision is None else revision
            if (identity.status.revision or 0) >= revision:
                break
        await asyncio.sleep(POLL_S)
    with _unix_socket() as connection:
        try:
            connection.connect(f"{run_dir}/{SOCKET_FILE}")
        except OSError:
            return []
        pid = _peer_pid(connection)
        return await _receive_sockets(connection, pid, identity) if pid else []


async def _receive_sockets(connection: socket.socket, pid: int, identity: Identity) -> list[socket.socket]:
    """Receive the sockets of the lingering gateway `pid`, and wait until it has closed its copies.

    If it has stalled, kill it, because it would block the ports.
    """
    is_killed = asyncio.Event()
    # A timeout around the reads would drop a packet that was sent just before the kill.
    stall = asyncio.get_running_loop().call_later(REPLY_S_MAX, _kill, pid, is_killed)
    sockets: list[socket.socket] = []
    with suppress(ConnectionError):  # it has just stopped lingering
        await wait_readable(connection)
        packet, descriptors, _, _ = socket.recv_fds(connection, PACKET_BYTES_MAX, SOCKETS_MAX)
        sockets = [socket.socket(fileno=descriptor) for descriptor in descriptors]
        if packet and (seen := json.loads(packet))["cluster"] == identity.cluster:
            identity.revision = max(identity.revision, seen["revision"])  # so that no read at this port goes back
        await wait_readable(connection)
    stall.cancel()
    if is_killed.is_set():
        await _wait_for_exit(pid)
    return sockets


def _kill(pid: int, is_killed: asyncio.Event) -> None:
    is_killed.set()
    with suppress(ProcessLookupError):
        os.kill(pid, signal.SIGKILL)


async def _wait_for_exit(pid: int) -> None:
    """Wait until all threads of a killed process have exited.

    The end of its connection does not show that its ports are free, because the kernel closes one file at a time.
    """
    with suppress(ProcessLookupError, FileNotFoundError, TimeoutError):
        async with asyncio.timeout(EXIT_S_MAX):
            while _stat_fields(pid)[0] != b"Z" or len(os.listdir(f"/proc/{pid}/task")) > 1:
                await asyncio.sleep(POLL_S)
