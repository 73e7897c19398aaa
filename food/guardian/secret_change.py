"""Switch to a new secret only once every member can (protocol.md, X1 to X3).

Invariant: unless an operator forces it, a node leaves its secret only for one that all members have, or that another
member already uses. It saves that decision before it acts on it.

The nodes agree through node attributes, because daemons with different secrets cannot talk to each other.

Stored format: the transient node attributes `#food-next-keys`, and the operator's `#food-force-keys`.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Collection, Mapping

from food.conditions.catalog import Code, Condition
from food.guardian.child_task import ChildTask
from food.guardian.controllers.cib_version import CibReading
from food.guardian.startup.last_good import write_or_remove_json
from food.guardian.startup.preflight import keys_packet
from food.pacemaker.tools import EXIT_OK, Argv, Instance, parse_xml_tree, xpath_literal
from food.shared.parameter_files import in_use_path, path_beside_data
from food.shared.secret_in_use import UNSAVED_SUFFIX, read_copy, replace_copy
from food.shared.security.encryption_keys import read_secret

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import Keys

ATTRIBUTE = "#{}-next-keys"
FORCE_ATTRIBUTE = "#{}-force-keys"  # an operator sets it to the new secret's name
# The nodes switch this long after the last of them has shown the new secret. By then all have read that, so they switch
# together, and none takes another for lost.
SWITCH_DELAY_S = 6.0
RETRY_S = 0.5  # between two queries, and two attempts to save
SAVE_RETRY_S = 10.0  # after a write has failed
SAVED, OUTDATED = "saved", "outdated"


class NodeKeys:
    """What a node shows about its secrets. A secret's name is derived from it, and reveals nothing about it."""

    def __init__(self, name: str, next_name: str = "", is_requested: bool = False, since_s: int = 0) -> None:
        self.name = name  # of the secret in use
        self.next_name = next_name  # of the one in its file, if that is another
        self.is_requested = is_requested  # key_file has changed, or food has started with that file
        self.since_s = since_s  # the Unix time since which the node has shown this

    def format(self) -> str:
        return f"{self.name} {self.next_name} {self.is_requested:d} {self.since_s}" if self.next_name else self.name

    @staticmethod
    def parse(text: str) -> NodeKeys:
        match text.split():
            case [name, next_name, requested, since_s, *_] if since_s.isdecimal():
                return NodeKeys(name, next_name, requested == "1", int(since_s))
        return NodeKeys(text)


def awaited_nodes(next_name: str, shown: Mapping[str, NodeKeys], members: Collection[str]) -> list[str]:
    """Return the members, and the other nodes that run food, whose file is not known to have this secret."""
    ready = {node for node, keys in shown.items() if next_name == (keys.next_name or keys.name)}
    return sorted({*members, *shown} - ready)


def switch_time_s(here: str, own: NodeKeys, shown: Mapping[str, NodeKeys], members: Collection[str]) -> float | None:
    """Return the Unix time at which the node `here` is to switch to its next secret, or None if it must wait."""
    for node, keys in shown.items():
        # If each of two nodes has the other's secret in its file, only one may follow, or they would swap.
        is_following_us = keys.next_name == own.name and node > here
        if node in members and keys.name == own.next_name and not is_following_us:
            return 0.0
    if awaited_nodes(own.next_name, shown, [here, *members]):
        return None
    if not any(keys.is_requested for keys in shown.values()):
        return None  # a new authkey for Corosync must not end the clients' keys unasked
    return max(keys.since_s for keys in shown.values()) + SWITCH_DELAY_S


class SecretChange:
    """Keeps `keys`, the encryption keys for the daemon, and `attribute`, which this node shows to the others."""

    def __init__(
        self, parameters: Mapping[str, object], instance: Instance, reading: CibReading, log: Callable[[str, str], None]
    ) -> None:
        self.keys: Keys = None
        self.file_keys: Keys = None  # of the secret that is in the file now
        self.attribute = ""  # empty until there has been a new secret
        self.switch_at = float("inf")
        self.save_condition: Condition | None = None
        self._copy_path = in_use_path("secret", parameters)
        self._unsaved_path = path_beside_data(UNSAVED_SUFFIX, parameters)
        self._instance_id = str(parameters["id"])
        self._instance = instance
        self._reading = reading
        self._log = log
        self._own = NodeKeys("")
        self._shown: dict[str, NodeKeys] = {}  # by node, as last read
        self._members: list[str] = []
        self._query = ChildTask()
        self._saver = ChildTask()
        self._saving: Keys = None
        self._save_at = 0.0  # infinite while the secret in use is saved
        self._due_at = 0.0

    def start(self, keys: Keys, file_keys: Keys) -> None:
        self.keys = keys
        self.on_file_read(file_keys, is_requested=True)

    def on_file_read(self, file_keys: Keys, *, is_requested: bool) -> None:
        """Take note of the secret that the parameters name now. `is_requested` says that an operator wants it used."""
        self.file_keys = file_keys
        if file_keys != self.keys and (not file_keys or not self.keys or file_keys["name"] == self.keys["name"]):
            # Turning the encryption on or off waits for nobody, and the same secret in another file needs nobody.
            self._saver.cancel()
            self.keys = file_keys
            self._save_at = 0.0
        self._update_own(is_requested=is_requested)

    def _update_own(self, *, is_requested: bool) -> None:
        own = NodeKeys(self.keys["name"] if self.keys else "-", since_s=int(time.time()))
        if self.keys and self.file_keys and self.file_keys != self.keys:
            own.next_name = self.file_keys["name"]
            is_other_file = self.file_keys["source"] != self.keys["source"]
            own.is_requested = is_requested or is_other_file or self._own.is_requested
        former = self._own
        if (own.name, own.next_name, own.is_requested) == (former.name, former.next_name, former.is_requested):
            return
        self._own = own
        self.switch_at = float("inf")
        self._query.cancel()
        self._reading.discard()
        if own.next_name or self.attribute:
            self.attribute = own.format()

    @property
    def condition(self) -> Condition | None:
        if not self._own.next_name or not self.file_keys:
            return None
        if not self._own.is_requested:
            return Code.SECRET_CHANGED(file=self.file_keys["source"])
        nodes = ", ".join(awaited_nodes(self._own.next_name, self._shown, self._members)) or "the switch"
        return Code.SECRET_PENDING(name=self._own.next_name, file=self.file_keys["source"], nodes=nodes)

    def begin_if_due(self, other_members: Collection[str], now: float) -> None:
        """Save the secret that is or will be in use, or read what the other nodes show, if either is due."""
        if (members := [node.lower() for node in other_members]) != self._members:
            self._members = members
            self._reading.discard()
        is_switch_due = now >= self.switch_at
        if is_switch_due:
            self.switch_at = now + RETRY_S  # in case this attempt fails
        if not self._saver.is_running and (is_switch_due or now >= self._save_at):
            self._save_at = now + RETRY_S
            self._saving = self.file_keys if is_switch_due else self.keys
            self._saver.start(lambda: self._save(self._saving))
        has_work = self._own.next_name and self._instance.resource and self._reading.is_outdated(now)
        if has_work and now >= self._due_at and not self._query.is_running:
            self._due_at = now + RETRY_S
            self._reading.begin()
            if not self._query.start_command(_query(self._instance.resource)):
                self._reading.discard()

    def _save(self, keys: Keys) -> str:
        """Copy the secret of `keys` from its file. Return SAVED, OUTDATED if it is no longer there, or an error."""
        try:
            if keys_packet(read_copy(self._copy_path), self._instance_id) != keys:
                secret = read_secret(keys["source"]) if keys else None
                if keys_packet(secret, self._instance_id) != keys:
                    return OUTDATED
                replace_copy(self._copy_path, secret)
        except ValueError:
            return OUTDATED
        except OSError as error:
            write_or_remove_json(self._unsaved_path, {"unsaved": True})
            return str(error.strerror)
        write_or_remove_json(self._unsaved_path, {})
        return SAVED

    def cancel(self) -> None:
        """Stop the children, and forget a switch that was due. It is decided again after the next query."""
        self._query.cancel()
        self._saver.cancel()
        self._reading.discard()
        self.switch_at = float("inf")

    def on_child_exit(self, pid: int, now: float) -> bool:
        """Take the result of a query or a save, after which `keys` may differ. Return False for another process."""
        if (output := self._query.on_child_exit(pid)) is not None:
            self._on_attributes(output, now)
            return True
        result = self._saver.on_child_exit(pid)
        if result == OUTDATED:
            self._save_at = now + SAVE_RETRY_S  # the file may get that secret back
        elif result:
            self._on_save(result, now)
        return result is not None

    def _on_save(self, result: str, now: float) -> None:
        condition = None if result == SAVED else Code.SECRET_UNSAVED(file=self._copy_path, error=result)
        if condition and condition != self.save_condition:
            self._log("warning", condition.text)
        self.save_condition = condition
        self._save_at = now + SAVE_RETRY_S if condition else float("inf")
        self.keys = self._saving  # even after a failure, because the other nodes switch
        self._update_own(is_requested=False)

    def _on_attributes(self, output: str, now: float) -> None:
        if (found := parse_attributes(output, self._instance.resource)) is None:
            self._reading.discard()
            return
        self._shown, forced_names = found
        time_s = switch_time_s(self._instance.node.lower(), self._own, self._shown, self._members)
        if self._own.next_name in forced_names:
            time_s = 0.0
        if time_s is None:
            self.switch_at = float("inf")
        else:  # a wrong clock must not delay it further
            self.switch_at = min(self.switch_at, now + min(time_s - time.time(), SWITCH_DELAY_S))


def _query(resource: str) -> Argv:
    names = ATTRIBUTE.format(resource), FORCE_ATTRIBUTE.format(resource), f"{resource}-keys"
    wanted = " or ".join(f"@name={xpath_literal(name)}" for name in names)
    entry = "/cib/status/node_state"
    return ["cibadmin", "--query", "--no-children", "--xpath", f"{entry} | {entry}//nvpair[{wanted}]"]


def parse_attributes(output: str, resource: str) -> tuple[dict[str, NodeKeys], set[str]] | None:
    """Return what each node shows, and the names that an operator has forced, or None if the query has failed."""
    _, root = parse_xml_tree(EXIT_OK, output)
    if root is None:
        return None
    shown: dict[str, NodeKeys] = {}
    forced_names = set()
    node = ""
    for element in root.iter():  # each node's entry is followed by its attributes
        name, value = element.get("name"), element.get("value", "")
        if element.tag == "node_state":
            node = element.get("uname", "").lower()
        elif name == FORCE_ATTRIBUTE.format(resource):
            forced_names.add(value)
        elif name == ATTRIBUTE.format(resource) and value:
            shown[node] = NodeKeys.parse(value)
        elif name == f"{resource}-keys" and value.startswith("keys "):  # it lags behind the other attribute
            shown.setdefault(node, NodeKeys(value.split(" ")[1]))
    return shown, forced_names
