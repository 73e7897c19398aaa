"""The guardian's side of its protocol with the daemon.

guardian_packets.py defines the fields, and daemon_process.py holds the socket. In packets, "order" is a request,
"look" a peer check, "survey" a cluster status poll, "will" the exit attributes, and "complaints" health conditions.
"""

from __future__ import annotations

import json
from collections.abc import Callable

from food.conditions.catalog import Condition
from food.guardian.adoption import Adoption
from food.guardian.controllers.attributes import attribute_prefixes
from food.guardian.controllers.scheduler import check_scenario
from food.guardian.daemon_process import PACKET_BYTES_MAX, DaemonProcess
from food.guardian.pauses import RecentPauses
from food.guardian.processes import extend_systemd_start, notify_systemd_ready_once
from food.guardian.reconciler import Reconciler
from food.guardian.run_directory import RunDirectory
from food.guardian.startup.bootstrap_record import BootstrapRecord
from food.pacemaker.tools import Instance, to_ascii
from food.shared.cluster.cluster_options import INFINITY

TYPE_CHECKING = False
if TYPE_CHECKING:
    from food.shared.wire.guardian_packets import Addresses, Hello, Keys, Settings, ToDaemon, ToGuardian, Witness

TEXT_CHARS_MAX = 200  # length limit for a tool's error, which the daemon passes on to the other nodes


class DaemonLink:
    """Dispatcher of the daemon's packets, and sender of replies, settings and status changes to the daemon.

    The callback `reload` applies the agent's parameters, and `parameters_differ` returns whether they differ.
    """

    def __init__(
        self,
        daemon: DaemonProcess,
        reconciler: Reconciler,
        files: RunDirectory,
        adoption: Adoption,
        bootstrap_record: BootstrapRecord,
        instance: Instance,
        *,
        instance_id: str,
        reload: Callable[[dict[str, object]], None],
        parameters_differ: Callable[[dict[str, object]], bool],
        set_witness_in_use: Callable[[str], None],
        log: Callable[[str, str], None],
    ) -> None:
        self._daemon, self._reconciler, self._files = daemon, reconciler, files
        self._adoption, self._bootstrap_record, self._instance = adoption, bootstrap_record, instance
        self._instance_id = instance_id  # the parameter `id`
        self._reload, self._parameters_differ, self._log = reload, parameters_differ, log
        self._set_witness_in_use = set_witness_in_use
        self._recent_pauses = RecentPauses()  # pauses of the machine that were too short to report so far
        # The values last sent to the daemon:
        self.addresses: Addresses = {}  # of all nodes; empty until the hello packet is sent
        self.keys: Keys = None  # the encryption keys
        self._witness: Witness | None = None
        self._kept_witness: Witness | None = None
        self._clone_had_data: bool | None = None
        self._backup_made_s: int | None = None
        self._conditions: list[Condition] = []  # health problems
        self._cert_expiries: object = None
        self._is_gateway_starting = False
        self._cib_update_error = ""  # why this node's score or essential attributes cannot be written

    # Packets from the daemon

    def read(self, now: float) -> bool:
        """Handle the daemon's waiting packets, and return whether any of them was more than a heartbeat."""
        has_news = False
        for packet in self._daemon.packets():
            try:
                has_news |= self.handle_packet(packet, now)
            except (ValueError, TypeError, KeyError, AttributeError, RecursionError) as error:
                self._log("error", f"invalid packet from the daemon, please report it ({error!r}): {packet[:200]!r}")
        return has_news

    def handle_packet(self, packet: bytes, now: float) -> bool:
        """Parse one JSON packet from the daemon, and act on each field that it has. Raises if it is malformed.

        Return whether it was more than a heartbeat.
        """
        if len(packet) > PACKET_BYTES_MAX:
            raise ValueError(f"the packet exceeds the limit of {PACKET_BYTES_MAX} bytes")
        message: ToGuardian = json.loads(packet)
        if "beat" in message:
            self._reconciler.watchdog.on_heartbeat(now)
            if self._reconciler.external:
                notify_systemd_ready_once()
        if "loading" in message:
            self._reconciler.watchdog.on_load_progress(now)
            if self._reconciler.external:
                extend_systemd_start(self._reconciler.watchdog.start_limit_s)
        if "voters" in message:  # the other members, and how many of them could continue without this node
            voters, away = [*map(str, message["voters"])], [*map(str, message["away"])]
            if not isinstance(message["needed"], int):
                raise ValueError("the field 'needed' in the daemon's packet must be an integer")
            self._reconciler.members_changed(voters, message["needed"], away)
        if "witness_in_use" in message:
            self._set_witness_in_use(str(message["witness_in_use"]))
        if "indispensable" in message:
            self._reconciler.stalls.is_indispensable = bool(message["indispensable"])
        if "bypassable" in message:
            self._reconciler.stalls.is_bypassable = bool(message["bypassable"])
        if "role" in message:
            self._reconciler.role_changed(str(message["role"]), now)
            if self._reconciler.phase == "up":
                self._files.forget_failed_loads()
        if "exiting" in message:
            self._reconciler.set_exit_reason(str(message["exiting"]))
        if "had_store" in message:  # this node holds data of a bootstrapped cluster
            self._bootstrap_record.had_store = True
        if "reload" in message:
            self._reload(dict(message["reload"]))
        # Each monitor action passes on the resource's parameters, too.
        if "monitored" in message and self._parameters_differ(dict(message["monitored"])):
            self._reload(dict(message["monitored"]))
        if "order" in message:  # the ID of a request that expects a reply
            self.handle_request(message, now)
        return [*message] != ["beat"]

    def handle_request(self, message: ToGuardian, now: float) -> None:
        """Validate and dispatch a request from the daemon, such as one to set the promotion score or node attributes.

        Raises ValueError if it is malformed. The daemon runs as another user and is not trusted.
        """
        request_id = message["order"]
        if not isinstance(request_id, int):
            raise ValueError("the field 'order' (the request number) in the daemon's packet must be an integer")
        why = str(message.get("why", ""))
        if "score" in message:
            score = message["score"]
            if score is not None and not (isinstance(score, int) and abs(score) <= INFINITY):
                raise ValueError("the field 'score' in the daemon's packet must be null or a valid Pacemaker score")
            self._reconciler.request_score(request_id, score, why, bool(message.get("if_replaceable")), now)
        elif "attributes" in message:
            self._request_attributes(request_id, message["attributes"], exit_attributes=message.get("will") or {})
            self.persist_attribute_names(now)
        elif "look" in message:  # ask Pacemaker and Corosync whether the peer's daemon has terminated
            peer = to_ascii(str(message["look"]))
            self._reconciler.request_peer_check(request_id, peer, message.get("began"))
        elif "survey" in message:  # run crm_mon, and ask the scheduler
            if question := message.get("question"):
                check_scenario(question["scenario"])
            self._reconciler.request_cluster_status(request_id, question)
        elif "fail" in message:
            reason = str(message["fail"])
            self._files.write_reason_for_agent(reason)
            self._reconciler.request_failure_report(request_id, reason, now)
        elif "adopt" in message:  # attach a daemon that systemd started to a resource; "release" detaches it
            self._adopt(request_id, message["adopt"])
        elif "release" in message:
            self._reconciler.request_release(request_id, now)
        else:
            raise ValueError("the daemon's packet contains a request of an unknown type")

    def _request_attributes(self, request_id: int, attributes: object, exit_attributes: object) -> None:
        """Validate and escape the node attributes that the daemon requests, add the last failure, and pass them on."""
        if not isinstance(attributes, dict) or not isinstance(exit_attributes, dict):
            raise ValueError("the fields 'attributes' and 'will' in the daemon's packet must be JSON objects")
        values = {to_ascii(name): None if value is None else to_ascii(str(value)) for name, value in attributes.items()}
        exit_values = {to_ascii(name): to_ascii(str(value)) for name, value in exit_attributes.items()}
        own_prefixes = attribute_prefixes(self._instance_id, self._instance.resource)
        if not all(name.startswith(own_prefixes) for name in (*values, *exit_values)):
            raise ValueError("the daemon asked to set a node attribute whose name lacks the resource's name as prefix")
        if values and (failure := self._files.last_failure):
            values[f"{self._instance.resource}-last-failure"] = to_ascii(failure)
        self._reconciler.request_attributes(request_id, values, exit_values)

    def persist_attribute_names(self, now: float) -> None:
        """Record the node attributes' names in the run directory.

        Call this before setting them: after a guardian is killed, the stop action deletes only the recorded ones.
        """
        attributes = self._reconciler.attributes
        try:
            self._files.add_attribute_names(attributes.names)
        except OSError as error:
            missing = {*attributes.names} - {*self._files.attribute_names}
            attributes.on_persist_failed(missing, f"{self._files.file('attributes')}: {error.strerror}", now)
        else:
            attributes.on_names_persisted()

    def _adopt(self, request_id: int, parameters: object) -> None:
        if not isinstance(parameters, dict):
            raise ValueError("the field 'adopt' in the daemon's packet must be a JSON object")
        error = self._adoption.adopt()
        if error is None:
            self._reload(parameters)
            self.send_clone_record()  # first, or the daemon could bootstrap on what it knew of an earlier resource
            self._daemon.send({"adopted": self._instance.resource})
        self._reconciler.outbox.reply(request_id, error)

    # Packets to the daemon

    def send_hello(self, settings: Settings, keys: Keys, witness: Witness | None, conditions: list[Condition]) -> None:
        self.addresses, self.keys, self._conditions = self._reconciler.nodes.addresses, keys, conditions
        self._witness = witness
        hello: Hello = {
            "settings": settings,
            "node": self._instance.node,
            "nodes": self.addresses,
            "keys": keys,
            "complaints": [condition.text for condition in conditions],
            "complaint_codes": [str(condition.code) for condition in conditions],
            "failures": self._files.failures,
            "had_store": self._bootstrap_record.had_store,
            "clone_had_data": self._clone_had_data,
            "orphaned_stores": self._bootstrap_record.orphaned_stores,
            "witness": witness,
        }
        self._daemon.send({"hello": hello})

    def send_addresses(self) -> None:
        addresses = self._reconciler.nodes.addresses
        if self.addresses and addresses != self.addresses and self._daemon.pid:
            self._log("notice", f"Corosync's node list changed: {addresses}")
            self.addresses = addresses
            self._daemon.send({"nodes": addresses})

    def send_witness(self, witness: Witness | None, kept: Witness | None) -> None:
        if self.addresses and (witness, kept) != (self._witness, self._kept_witness):
            self._witness = witness
            self._kept_witness = kept
            self._daemon.send({"witness": witness, "kept_witness": kept})

    def send_clone_record(self) -> None:
        had_data = self._reconciler.clone_record.had_data
        if self.addresses and had_data != self._clone_had_data:
            self._clone_had_data = had_data
            self._daemon.send({"clone_had_data": had_data})

    def send_backup_time(self, made_s: int | None) -> None:
        if self.addresses and made_s != self._backup_made_s:
            self._backup_made_s = made_s
            self._daemon.send({"backup_made_s": made_s})

    def send_health_changes(
        self, conditions: list[Condition], expiries: object, is_gateway_starting: bool, is_port_kept: bool
    ) -> None:
        """Send the daemon any changed health conditions, state of the gateway and CIB error, to show to operators."""
        if not self.addresses:
            return
        if conditions != self._conditions:
            self._conditions = conditions
            texts = [condition.text for condition in conditions]
            codes = [str(condition.code) for condition in conditions]
            self._daemon.send({"complaints": texts, "complaint_codes": codes})
        if expiries != self._cert_expiries:
            self._cert_expiries = expiries
            self._daemon.send({"expiries": expiries})
        if is_gateway_starting != self._is_gateway_starting:
            self._is_gateway_starting = is_gateway_starting
            self._daemon.send({"gateway_starting": is_gateway_starting, "port_kept": is_port_kept})
        if (text := self._reconciler.cib_update_error()[:TEXT_CHARS_MAX]) != self._cib_update_error:
            self._cib_update_error = text
            self._daemon.send({"unreported": text})

    def send_keys(self, keys: Keys) -> None:
        if self.addresses and keys != self.keys:
            self.keys = keys
            self._daemon.send({"keys": keys})

    def send_settings(self, settings: Settings, keys: Keys) -> None:
        packet: ToDaemon = {"settings": settings}
        if keys != self.keys:
            packet["keys"] = self.keys = keys
        self._daemon.send(packet)

    def send_replies(self, paused_s: float) -> None:
        """Send the daemon the queued replies to its requests, and the results of the cluster queries that it asked for.

        `paused_s` is how long the machine may have been paused since the last call. A pause that is long enough to get
        this node fenced is reported, too.
        """
        outbox = self._reconciler.outbox
        for request_id, error in outbox.replies:
            self._daemon.send({"done": request_id, "error": error})
        # Report a pause before any peer check, whose proof may be newer than the peer's writes during the pause.
        if self.addresses:  # the hello packet has been sent
            peer_checks = self._reconciler.peer_checks
            has_read_threshold = any(outbox.peer_checks) and not peer_checks.has_reused_state
            if longest_s := self._recent_pauses.record_and_take_reportable(
                paused_s, peer_checks.pause_threshold_s, peer_check_ended=has_read_threshold
            ):
                self._daemon.send({"paused_s": longest_s})
        for peer_check in outbox.peer_checks:
            self._daemon.send({"look": peer_check, "query_error": self._reconciler.peer_checks.error})
        for status in outbox.cluster_statuses:
            self._daemon.send({"survey": status, "query_error": self._reconciler.cluster_status.error})
