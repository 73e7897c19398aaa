"""With `external`, somebody outside Pacemaker starts food. A resource adopts the daemon when it starts, and releases it
when it stops.

Before its adoption the guardian knows no resource. The agent's start action leaves a ticket, the file `adopting`, and
asks the daemon, which asks the guardian. Renaming that file to `adopted` is the adoption. Because this is one step, a
start that was killed leaves nothing half done, and neither does a stop after it, which removes the ticket.

A guardian that finds `adopted` when it starts follows one that was killed. It clears what that one left in Pacemaker.
"""

import os
from collections.abc import Callable

from food.guardian.cleanup import NOT_CLEARED, clear_pacemaker_state
from food.guardian.pacemaker import Instance
from food.guardian.reconciler import Reconciler
from food.guardian.run_directory import RunDirectory


class Adoption:
    def __init__(
        self, instance: Instance, files: RunDirectory, reconciler: Reconciler, log: Callable[[str, str], None]
    ) -> None:
        self._instance = instance
        self._files = files
        self._reconciler = reconciler
        self._log = log
        self.cleanup_pending = False  # the guardian before this one left something that could not be cleared

    def clear_predecessor(self, identity: str) -> None:
        """Clears what a killed guardian left in Pacemaker, which would go on promoting this node by that old score."""
        if not self._files.has("adopted"):
            return
        self._log("warning", "the guardian before this one was killed: clearing its score and attributes")
        pid = os.fork()  # because the clearing has signal handlers and child processes of its own
        if pid == 0:
            os._exit(0 if clear_pacemaker_state(self._files, identity) else 1)
        _, status = os.waitpid(pid, 0)
        if status:
            self.cleanup_pending = True
            self._log("warning", NOT_CLEARED)
        self._files.remove("adopted")

    def adopt(self) -> str | None:
        """The daemon belongs to the resource that the ticket names from now on. Returns an error, or None."""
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
            return "the start that asked for it has ended"
        resource, node = ticket
        own = self._instance.node
        if node and node != own:
            return f"this node is {node} in Pacemaker and {own} in Corosync: their names must be the same"
        try:
            # before the adoption, because from then on there may be something to clear
            self._files.write_attribute_names()
        except OSError as error:
            return f"{error.filename or 'attributes'}: {error.strerror}"
        try:
            self._files.consume_ticket()
        except OSError as error:
            return f"the start that asked for it has ended ({error.strerror})"
        self._instance.resource = resource
        self._reconciler.adopt()
        self._log("notice", f"adopted by resource {resource}")
        return None

    def release(self) -> None:
        """Called once nothing of this node is left in Pacemaker. The daemon goes on without the resource."""
        self._log("notice", f"released by resource {self._instance.resource}")
        self._instance.resource, self.cleanup_pending = "", False
        self._files.remove_attribute_names()
        self._files.remove("adopted")
