"""Read the witness file and resolve its host name periodically, in a child process, which may wait for a disk or DNS.

Invariant: the daemon is told that there is no witness only if the parameter is known to be unset. A pair drops its
witness when both nodes say so.

The file of the witness that the membership uses is copied, and that copy is *kept* until the membership names another
witness or none (protocol.md, T19). So a pair can fail over while its nodes have different files, also once a node has
restarted and heard from its peer.

The host's last addresses are saved beside the data directory. Otherwise, a node that starts during an outage of DNS
would have no witness, and so no failover. An outdated address does no harm, because the witness must prove its key.

Stored format: the copy of the witness file in use, `/etc/food/ID.witness-in-use`. With a custom `run_dir`, this copy
and that of the secret are beside `DATA_DIR`.
"""

from __future__ import annotations

import contextlib
import json
import os

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.startup.last_good import shortened, write_json
from food.shared.files.durable import replace_file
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

    def __init__(self, data_dir: str, kept_path: str) -> None:
        self._kept_path = kept_path
        self._id_in_use: str | None = None  # as the daemon has reported it
        self.kept: Witness | None = None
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

    def set_id_in_use(self, witness_id: str) -> None:
        self._id_in_use = witness_id
        self._read_at = 0.0

    def begin_if_due(self, now: float) -> None:
        has_path = self._path not in ("", UNKNOWN_PATH)
        if (has_path or self.kept or self._id_in_use) and now >= self._read_at and not self._task.is_running:
            has_addresses = bool(self.witness and self.witness["addresses"])
            self._read_at = now + (EVERY_S if has_addresses or not has_path else RETRY_S)
            self._task.start(lambda: self._read_both(has_addresses))

    def _read_both(self, has_addresses: bool) -> str:
        """Read the parameter's file and update the kept one. This runs in the child."""
        current: Witness | None = None
        error = ""
        if self._path not in ("", UNKNOWN_PATH):
            current, error = _read(self._path, self._addresses_path, has_addresses)
        return json.dumps([current, error, self._update_kept(current)])

    def _update_kept(self, current: Witness | None) -> Witness | None:
        """Copy `current` if the membership uses that witness, and return the copy. If it uses none, delete the copy."""
        if self._id_in_use == "":
            with contextlib.suppress(OSError):
                os.unlink(self._kept_path)
            return None
        saved = _read_kept(self._kept_path)
        if current and WitnessFile.parse(current["file"]).id == self._id_in_use:
            if saved != current["file"]:
                with contextlib.suppress(OSError):  # the copy in memory serves until food restarts
                    replace_file(self._kept_path, current["file"].encode(), 0o600, f"{self._kept_path}.new")
            return current
        if not saved or (self.kept and self.kept["addresses"]):
            return self.kept
        if current and saved == current["file"]:
            return current
        return {"file": saved, "addresses": _addresses_of(WitnessFile.parse(saved), self._addresses_path, False)}

    def cancel(self) -> None:
        self._task.cancel()

    def on_child_exit(self, pid: int) -> bool:
        """Take the result of a reading. Return False if `pid` is another process."""
        result = self._task.on_child_exit(pid)
        if not result:
            return result is not None
        current, error, self.kept = json.loads(result)
        if self.witness:
            # An outage of DNS must not cut off the witness.
            if current and (current["addresses"] or current["file"] != self.witness["file"]):
                self.witness = current
            if error and not current and (self.witness["file"] or self.kept):
                error += "; using its last good content"
            self.condition = Code.SETTING_REPLACED(detail=error) if error else None
        return True


def _read_kept(path: str) -> str:
    try:
        return read_witness_file(path, may_be_ambiguous=True).format()
    except ValueError:
        return ""


def _read(path: str, addresses_path: str, has_addresses: bool) -> tuple[Witness | None, str]:
    """Return the file's normalized text with its host's addresses, and what is wrong with the file, if anything."""
    try:
        file = read_witness_file(path, may_be_ambiguous=True)
    except ValueError as error:
        return None, shortened(error)
    warning = file.ambiguity and f"witness file {path} is ambiguous: {file.ambiguity}; using {file.address}"
    return {"file": file.format(), "addresses": _addresses_of(file, addresses_path, has_addresses)}, warning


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
