"""Adoption and release of an instance that was started outside Pacemaker (the `external` parameter).

A resource adopts the daemon when it starts, and releases it when it stops. Until then the guardian knows no resource.

The agent's start action leaves a ticket, the file `adopting`, and asks the guardian through the daemon. Renaming that
file to `adopted` is the adoption. Because a rename is atomic, a start that was killed leaves nothing half done, and
neither does a stop after it, which removes the ticket.

A guardian that finds `adopted` when it starts knows that its predecessor was killed, and clears its Pacemaker state.
"""

import os
from collections.abc import Callable

from food.guardian.cleanup import NOT_CLEARED, clear_pacemaker_state
from food.guardian.reconciler import Reconciler
from food.guardian.run_directory import RunDirectory
from food.pacemaker.tools import Instance


class Adoption:
    def __init__(
        self, instance: Instance, files: RunDirectory, reconciler: Reconciler, log: Callable[[str, str], None]
    ) -> None:
        self._instance = instance
        self._files = files
        self._reconciler = reconciler
        self._log = log
        self.cleanup_incomplete = False  # the previous guardian left state in Pacemaker that could not be cleared

    def clear_predecessor(self, instance_id: str) -> None:
        """Delete the score and attributes that a killed guardian left in Pacemaker, when systemd starts the next one.

        Otherwise Pacemaker could keep promoting this node based on the stale score. `instance_id` is the parameter
        `id`; the resource's name is in the file `adopted`.
        """
        if not self._files.has("adopted"):  # a guardian that exits cleanly removes this file
            return
        self._log("warning", "the previous guardian was killed: deleting this node's promotion score and attributes")
        pid = os.fork()  # the cleanup has its own signal handlers and child processes
        if pid == 0:
            os._exit(0 if clear_pacemaker_state(self._files, instance_id) else 1)
        _, status = os.waitpid(pid, 0)
        if status:
            self.cleanup_incomplete = True
            self._log("warning", NOT_CLEARED)
        self._files.remove("adopted")

    def adopt(self) -> str | None:
        """Attach a daemon that systemd started to a Pacemaker resource. Return an error message, or None on success.

        The agent's start action names the resource in the file `adopting`.
        """
        if self._reconciler.adopted:
            return None
        if self._reconciler.phase == "stopping":
            return "food is being stopped"
        try:
            ticket = self._files.read_ticket("adopting")
        except ValueError as error:
            self._log("error", str(error))
            ticket = None
        if ticket is None:
            return "the start action that requested the adoption is no longer running"
        resource, pacemaker_name = ticket
        corosync_name = self._instance.node
        if pacemaker_name and pacemaker_name != corosync_name:
            return (
                f"this node is {pacemaker_name} in Pacemaker and {corosync_name} in Corosync:"
                " their names must be the same"
            )
        try:
            # Create this file first: its existence tells a stop that there may be state to clear.
            self._files.write_attribute_names()
        except OSError as error:
            return f"{error.filename or 'attributes'}: {error.strerror}"
        try:
            self._files.mark_adopted()  # renames `adopting` to `adopted`
        except OSError as error:
            return f"the start action that requested the adoption is no longer running ({error.strerror})"
        self._instance.resource = resource
        self._reconciler.adopt()
        self._log("notice", f"adopted by resource {resource}: Pacemaker now manages this daemon")
        return None

    def release(self) -> None:
        """Detach a daemon that systemd started from its Pacemaker resource, and leave it running.

        Call this after its promotion score and node attributes have been deleted.
        """
        self._log(
            "notice", f"released by resource {self._instance.resource}: the daemon keeps running outside Pacemaker"
        )
        self._instance.resource, self.cleanup_incomplete = "", False
        self._files.forget_attributes_and_adoption()
