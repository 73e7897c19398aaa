"""The files in the run directory, through which the guardian, the agent and the next guardian communicate.

reason      why the daemon died, or why it does not come up
moving      a primary's daemon died or was killed, and a failover is in progress; contains the monotonic time of death
demoted     written by the agent: Pacemaker has demoted the dead daemon
adopting    written by the agent's start action, with `external`: the ticket of a resource that wants the daemon
adopted     the same file, renamed when the resource got the daemon
attributes  the names of the node attributes that a stop must delete; it exists while there may be anything to clear
failures    how often food has failed since the machine booted. Pacemaker restarts the guardian after each failure
failed      when and why it failed last
load-failed why the daemon died while it loaded its store at a start. load-failed-again follows if the next one did too

node_certificate.py writes gateway.pem and gateway-ca.pem.
The daemon touches daemon-loading while it loads a store: food/daemon/control/load_progress.py.
food/gateway/listen/port_handover.py lists the files that keep the etcd port open through a restart.

The directory belongs to the daemon's user, and root writes here. So nothing here follows a symbolic link.
"""

import contextlib
import errno
import os
from collections.abc import Iterable

from food.guardian.controllers.attributes import ATTRIBUTES_MAX
from food.guardian.processes import Owner
from food.shared.parameters import identifier

REASON_BYTES_MAX = 1000
TICKET_BYTES_MAX = 1000
NAMES_BYTES_MAX = 64 * 1024
FAILURES_DIGITS_MAX = 9
SAFE = os.O_NOFOLLOW | os.O_NONBLOCK  # somebody may have put a named pipe there; opening it must not wait
WRITE = os.O_WRONLY | os.O_CREAT | SAFE
READ = os.O_RDONLY | SAFE
SOCKETS = ("control.sock", "monitor.sock", "client.sock", "gateway.sock")
CERTIFICATE_FILE, AUTHORITY_FILE = "gateway.pem", "gateway-ca.pem"
STALE_FILES = ("reason", "demoted", "moving", "daemon-loading", *SOCKETS)


class RunDirectory:
    def __init__(self, path: str) -> None:
        self.path = path
        self.attribute_names: list[str] = []  # the names in the file `attributes`

    def file(self, name: str) -> str:
        return f"{self.path}/{name}"

    def has(self, name: str) -> bool:
        return os.path.lexists(self.file(name))

    def is_same_file(self, name: str, opened: os.stat_result) -> bool:
        """Return whether the file `name` is still the one described by `opened`, and not removed or replaced."""
        try:
            return os.path.samestat(os.lstat(self.file(name)), opened)
        except (FileNotFoundError, NotADirectoryError):
            return False

    def remove(self, name: str) -> None:
        with contextlib.suppress(OSError):
            os.unlink(self.file(name))

    def remove_stale_files(self) -> None:
        """Remove the previous daemon's marker files and sockets. Raises OSError on failure."""
        for name in STALE_FILES:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(self.file(name))

    def write_reason_for_agent(self, text: str) -> None:
        """Record why the daemon died or is not up yet, for the agent's monitor or start action to report."""
        with contextlib.suppress(OSError):
            self._replace("reason", text.encode(errors="replace")[:REASON_BYTES_MAX])

    def record_failed_load(self, reason: str) -> None:
        with contextlib.suppress(OSError):
            name = "load-failed-again" if self.has("load-failed") else "load-failed"
            self._replace(name, reason.encode(errors="replace")[:REASON_BYTES_MAX])

    def forget_failed_loads(self) -> None:
        self.remove("load-failed-again")
        self.remove("load-failed")

    def write_failover_marker(self, now: float) -> None:
        """Create the file `moving` with the time `now`, to say that the primary has died and a failover is in progress.

        While it exists, the agent's monitors hide the failure, because reporting it would delay the promotion.
        """
        try:
            self._replace("moving", b"%.3f" % now)
        except OSError:
            with contextlib.suppress(OSError):
                self._replace("moving", b"")  # a full /run still accepts an empty file with a timestamp
                os.utime(self.file("moving"), (now, now), follow_symlinks=False)

    def write_gateway_parent(self, pid: int) -> None:
        """Tell the agent and a lingering gateway that the gateway of the guardian `pid` can take and pass on ports."""
        with contextlib.suppress(OSError):  # the ports then close during a restart
            self._replace("gateway.parent", b"%d\n" % pid)

    def write_private(self, name: str, data: bytes, owner: Owner) -> None:
        """Replace a file with one that only `owner` can read. Raises OSError on failure."""
        self._replace(name, data, owner)

    @property
    def last_failure(self) -> str:
        try:
            return self._read("failed", REASON_BYTES_MAX)
        except OSError:
            return ""

    def write_last_failure(self, text: str) -> None:
        self.remove("failed")  # if this write fails, the previous failure must not appear to be the latest
        with contextlib.suppress(OSError):
            self._replace("failed", text.encode(errors="replace")[:REASON_BYTES_MAX])

    @property
    def failures(self) -> int:
        try:
            return int(self._read("failures", FAILURES_DIGITS_MAX))
        except (OSError, ValueError):
            return 0

    def add_failures(self, count: int) -> None:
        with contextlib.suppress(OSError):
            self._replace("failures", b"%d" % (self.failures + count))

    # Adoption ticket

    def read_ticket(self, name: str) -> tuple[str, str] | None:
        """Return (resource name, node name or "") from the file `name`, or None if it cannot be read.

        The agent's start action writes this ticket file to claim a daemon that systemd started for its resource.
        Raises ValueError if the file is malformed.
        """
        try:
            text = self._read(name, TICKET_BYTES_MAX)
        except OSError:
            return None
        try:
            resource, node = text.removesuffix("\n").split("\n")
            return str(identifier("the resource's name", resource)), node
        except ValueError as error:
            raise ValueError(f"{name} in {self.path} is malformed: {error}") from None

    def mark_adopted(self) -> None:
        """Accept a resource's claim to the daemon, by renaming the agent's file `adopting` to `adopted`.

        Raises OSError if a stop action has removed the file.
        """
        os.rename(self.file("adopting"), self.file("adopted"))

    # Names of attributes

    def load_attribute_names(self, prefixes: tuple[str, ...]) -> None:
        """Load the node attribute names that a killed guardian recorded, keeping only those with one of `prefixes`."""
        with contextlib.suppress(OSError):
            lines = self._read("attributes", NAMES_BYTES_MAX).splitlines()
            self.attribute_names = [line for line in lines if line.startswith(prefixes)][:ATTRIBUTES_MAX]

    def add_attribute_names(self, names: Iterable[str]) -> None:
        """Add node attribute names to the `attributes` file. Raises OSError on failure.

        Call this before setting them, because a stop deletes only the recorded attributes.
        """
        new = [name for name in names if name not in self.attribute_names]
        if not new:
            return
        self.attribute_names += new
        try:
            self.write_attribute_names()
        except OSError:
            del self.attribute_names[-len(new) :]
            raise

    def write_attribute_names(self) -> None:
        """Write the current node attribute names to the `attributes` file. Raises OSError on failure."""
        self._replace("attributes", "\n".join(self.attribute_names).encode())

    def forget_attributes_and_adoption(self) -> None:
        """Record that Pacemaker no longer has this node's promotion score and attributes."""
        self.attribute_names = []
        self.remove("attributes")
        self.remove("adopted")  # last, because this file tells the next guardian to clean up

    # File I/O

    def _read(self, name: str, bytes_max: int) -> str:
        """Read up to `bytes_max` bytes of a file in the run directory as text. Raises OSError on failure."""
        descriptor = os.open(self.file(name), READ)
        try:
            return os.read(descriptor, bytes_max).decode(errors="replace")
        finally:
            os.close(descriptor)

    def _replace(self, name: str, data: bytes, reader: Owner | None = None) -> None:
        """Replace a file in the run directory atomically. Raises OSError on failure."""
        temporary = self.file(f"{name}.new")
        with contextlib.suppress(FileNotFoundError):
            os.unlink(temporary)
        descriptor = os.open(temporary, WRITE | os.O_EXCL, 0o600 if reader else 0o644)
        try:
            if reader and reader.uid is not None:
                os.fchown(descriptor, reader.uid, -1)
            if os.write(descriptor, data) < len(data):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        finally:
            os.close(descriptor)
        os.rename(temporary, self.file(name))
