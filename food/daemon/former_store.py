"""Whether this node had a store of a founded cluster, and the commands that bring it back.

The guardian remembers that across starts (food/guardian/startup/bootstrap_record.py). A store that was set aside shows
it, too, also where there is no guardian. The core then founds no cluster by itself (food/core/promotion_score.py).
"""

from __future__ import annotations

import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from food.conditions.catalog import Code
from food.core.replica import Replica
from food.daemon.guardian_pipe import GuardianPipe
from food.daemon.storage.store import latest_quarantined


class FormerStore:
    def __init__(self, settings: Mapping[str, Any], noted: bool):
        """To be made once the store is open. `noted`: whether the guardian remembers one."""
        aside = latest_quarantined(Path(settings["data_dir"]))
        self.recovery_commands = recovery_commands(settings, aside) if noted or aside else ""  # for `Environment`
        self._noted = noted
        self._logged = False

    def report(self, replica: Replica, pipe: GuardianPipe, log: Callable[[str], None]) -> None:
        """Has the guardian note a store as soon as it holds a log, and logs the commands once."""
        if not self._noted and (self.recovery_commands or replica.local.log.members):
            self._noted = True
            pipe.send(had_store=True)
        if self.recovery_commands and not self._logged and replica.desired_score.reason.code is Code.ALL_STORES_LOST:
            self._logged = True
            log(replica.desired_score.why)


def recovery_commands(settings: Mapping[str, Any], aside: Path | None) -> str:
    """Files are moved, not directories: data_dir may be a mount point, or hold the old store in a subdirectory.

    The new, empty store has to go first: SQLite would apply its write-ahead log to the old database.
    """
    name = shlex.quote(settings["id"])
    move = f"cd {shlex.quote(settings['data_dir'])} && mv food.db* $(mktemp -d empty-XXX) && mv /OLD/food.db* ."
    if settings.get("dev"):
        steps = f"end food dev, `{move}`, start it again"
    elif settings.get("external"):
        steps = f"on all nodes `systemctl stop food@{name}`, `{move}`, then `systemctl start food@{name}`"
    else:
        # crm_resource also returns if a stop has failed, and the files of a running daemon must not be moved.
        stop = f"`pcs resource disable {name} && crm_resource --wait`, check in crm_mon that it stopped"
        steps = f"{stop}, on each node `{move}`, `pcs resource enable {name}`"
    return steps + (f" (read {aside}/why first)" if aside else "")
