"""Tracks whether this node ever had the store of a bootstrapped cluster, and builds the commands to restore it.

The guardian persists this across restarts (food/guardian/startup/bootstrap_record.py). A quarantined store is also
evidence, even without a guardian, and so is the store of a resource that was renamed or deleted. The core then never
bootstraps automatically (food/core/raft/bootstrap.py).
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from food.conditions.entry import Trait
from food.core.raft.local_metadata import LocalMetadata
from food.core.raft.replica_state import Recovered
from food.core.replica import Replica
from food.daemon.control.guardian_pipe import GuardianPipe
from food.daemon.health.food_state import NodeHealth
from food.daemon.storage import watermark
from food.daemon.storage.errors import StoreBroken, salvage_advice
from food.shared.files.quarantine import latest_quarantined
from food.shared.unit_options import PATH as OPTIONS_PATH
from food.shared.unit_options import VARIABLE
from food.shared.wire.guardian_packets import Hello


class FormerStore:
    def __init__(
        self, settings: Mapping[str, Any], recorded: bool, orphaned_stores: Mapping[str, str], current: Recovered
    ):
        """Find out whether this node ever held a cluster's data, and if so build the commands to restore it.

        The evidence is a quarantined store or another store's watermark in the data directory, or `recorded`, which
        says that the guardian (the daemon's supervisor) has recorded one. `orphaned_stores` has the data directory, or
        "", of each resource that no longer exists. `current` is the content of the store that is open.

        Raises StoreBroken on a witness that has lost its store or some saves, because outdated records must never come
        back.
        """
        directory, store_id = Path(settings["data_dir"]), current.member.store
        quarantined = latest_quarantined(directory)
        has_vanished = bool(quarantined) or watermark.shows_vanished_store(directory, store_id)
        has_lost_saves = LocalMetadata.from_rows(store_id, current.metadata_rows).lost_saves is not None
        if (has_vanished or has_lost_saves) and settings.get("is_witness"):
            cause = f"see {quarantined}/why" if quarantined else f"a file in {directory} was deleted or cut short"
            raise StoreBroken(
                f"the witness has lost its records ({cause}). Do not restore them: move the witness's"
                " directory away, start it again, and give each cluster a new file"
                " (handbook/guides/members.md#manage-the-witness)"
            )
        self.set_aside = str(quarantined or "")
        self._had_own_store = recorded or has_vanished
        had_any_store = self._had_own_store or orphaned_stores
        self.recovery_commands = recovery_commands(settings, quarantined) if had_any_store else ""
        self.orphan_commands = "" if self._had_own_store else orphan_commands(settings, orphaned_stores)
        self._recorded = recorded
        self._logged = False

    @classmethod
    def of(cls, hello: Hello, current: Recovered) -> FormerStore:
        return cls(hello["settings"], bool(hello.get("had_store")), hello.get("orphaned_stores", {}), current)

    def record_had_store(
        self, replica: Replica, health: NodeHealth, pipe: GuardianPipe, log: Callable[[str], None]
    ) -> None:
        """Have the guardian (the supervisor) persist that this node has held a cluster's data, once that is true.

        Also log the recovery commands, once, if every node has lost its data.
        """
        is_empty = replica.local.log.members is None
        if not self._recorded and (self._had_own_store or not is_empty):
            self._recorded = True
            pipe.send(had_store=True)
        if is_empty and not self._logged and health.score_reason.code.has(Trait.AWAITS_OPERATOR):
            self._logged = True
            log(health.score_reason.text)


def recovery_commands(settings: Mapping[str, Any], quarantined: Path | None) -> str:
    """Return the steps that an operator runs to put an old store's files back into the data directory.

    They move files, not directories: data_dir may be a mount point, or hold the old store in a subdirectory. The new,
    empty store is moved away first, or SQLite would apply its write-ahead log to the old database.
    """
    name = shlex.quote(settings["id"])
    move = f"cd {shlex.quote(settings['data_dir'])} && mv food.db* $(mktemp -d empty-XXX) && mv /OLD/food.db* ."
    if settings.get("dev"):
        steps = f"stop food dev, `{move}`, start it again"
    elif settings.get("external"):
        # Pacemaker fails to adopt the stopped instances meanwhile, and does not try again by itself.
        cleanup = f"crm_resource --wait && crm_resource --cleanup --resource {name}"
        start = f"`systemctl start food@{name}`, and once `{cleanup}`"
        steps = f"on all nodes `systemctl stop food@{name}`, `{move}`, then {start}"
    else:
        # crm_resource also returns if a stop has failed, and the files of a running daemon must not be moved.
        stop = f"`pcs resource disable {name} && crm_resource --wait`, check crm_mon -r1 for Stopped"
        steps = f"{stop}, on each node `{move}`, `pcs resource enable {name}`"
    if quarantined:
        steps += f" (read {quarantined}/why first: if the store is damaged, {salvage_advice(quarantined)})"
    return steps


def orphan_commands(settings: Mapping[str, Any], orphaned_stores: Mapping[str, str]) -> str:
    """Return the steps that make this resource use the store of one that no longer exists, or "" if none is left."""
    name, steps = shlex.quote(settings["id"]), []
    for former, directory in orphaned_stores.items():
        if directory and settings.get("external"):
            option = f"add --data-dir={directory} to {VARIABLE} in {OPTIONS_PATH.format(name)}"
            steps.append(f"to use the data of {former}: on all nodes {option}, then `systemctl restart food@{name}`")
        elif directory:
            setting = shlex.quote(f"data_dir={directory}")
            steps.append(f"to use the data of {former}: `pcs resource update {name} {setting}`")
    return "; ".join(steps)
