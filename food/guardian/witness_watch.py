"""Read the witness file and resolve its host name periodically, in a child process, which may wait for a disk or DNS.

Invariant: the daemon is told that there is no witness only if the parameter is known to be unset. A pair drops its
witness when both nodes say so.

The host's last addresses are saved beside the data directory. Otherwise, a node that starts during an outage of DNS
would have no witness, and so no failover. An outdated address does no harm, because the witness must prove its key.
"""

from __future__ import annotations

import json

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.startup.last_good import shortened, write_json
from food.shared.net.addresses import is_numeric_address
from food.shared.parameters import UNKNOWN_PATH, Value
from food.shared.security.witness_file import WitnessFile, read_witness_file
from food.shared.witness_addresses import read_saved_addresses, saved_addresses_path

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import Witness

EVERY_S = 10.0
RETRY_S = 1.0  # while the file or its host name has never been usable


class WitnessWatch:
    """Keeps `witness`, the value for the daemon, up to date. An unusable file's last good content stays in use."""

    def __init__(self, data_dir: str) -> None:
        self._addresses_path = saved_addresses_path(data_dir)
        self.witness: Witness | None = {"file": "", "addresses": []}
        self.condition: Condition | None = None
        self._path = UNKNOWN_PATH
        self._task = ChildTask()
        self._read_at = 0.0

    def configure(self, parameter: Value, *, may_be_incomplete: bool) -> None:
        """Follow the parameter `witness`. With `may_be_incomplete`, an unset parameter may be one that is not known."""
        path = str(parameter or (UNKNOWN_PATH if may_be_incomplete else ""))
        if path == self._path:
            return
        self._task.cancel()
        self._path, self._read_at, self.condition = path, 0.0, None
        self.witness = (self.witness or {"file": "", "addresses": []}) if path else None

    def begin_if_due(self, now: float) -> None:
        if self._path not in ("", UNKNOWN_PATH) and now >= self._read_at and not self._task.is_running:
            has_addresses = bool(self.witness and self.witness["addresses"])
            self._read_at = now + (EVERY_S if has_addresses else RETRY_S)
            self._task.start(lambda: json.dumps(_read(self._path, self._addresses_path, has_addresses)))

    def cancel(self) -> None:
        self._task.cancel()

    def on_child_exit(self, pid: int) -> bool:
        """Take the result of a reading. Return False if `pid` is another process."""
        result = self._task.on_child_exit(pid)
        if result and self.witness:
            text, addresses, error = json.loads(result)
            if text and (addresses or text != self.witness["file"]):  # an outage of DNS must not cut off the witness
                self.witness = {"file": text, "addresses": addresses}
            if not text and self.witness["file"]:
                error += "; using its last good content"
            self.condition = Code.SETTING_REPLACED(detail=error) if error else None
        return result is not None


def _read(path: str, addresses_path: str, has_addresses: bool) -> tuple[str, list[str], str]:
    """Return the file's normalized text, its host's addresses, and what is wrong with the file. Each may be empty."""
    try:
        file = read_witness_file(path, may_be_ambiguous=True)
    except ValueError as error:
        return "", [], shortened(error)
    warning = file.ambiguity and f"witness file {path} is ambiguous: {file.ambiguity}; using {file.address}"
    return file.format(), _addresses_of(file, addresses_path, has_addresses), warning


def _addresses_of(file: WitnessFile, addresses_path: str, has_addresses: bool) -> list[str]:
    """Return the addresses of the witness's host, or the saved ones if its name cannot be resolved.

    Until the daemon `has_addresses`, the saved ones come first, because a name server may hang for a long time.
    """
    saved = read_saved_addresses(addresses_path, file.host)
    if saved and not has_addresses:
        return saved
    try:
        addresses = file.resolve()
    except OSError:  # without any address, the daemon reports it when it calls the witness
        return saved
    if addresses != saved and not is_numeric_address(file.host):
        write_json(addresses_path, {file.host: addresses})  # after a failure, the next reading tries again
    return addresses
