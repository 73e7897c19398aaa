"""The guardian's main loop, which feeds events to the reconciler and carries out its decisions.

The guardian is the daemon's parent, and the only process that talks to Pacemaker and Corosync. Nothing in the loop may
block, because the daemon must be watched, and its death handled, even while a CLI tool hangs. So the loop does a
bounded amount of work for each input, and leaves all files outside /run, /proc and /sys to child processes.

The guardian must start quickly, and survive failures that kill the daemon. So it is small, and uses neither pyzmq nor
msgpack.
"""

import contextlib
import json
import os
import select
import signal
import socket
import time
from collections.abc import Callable, Mapping

from food.conditions.catalog import Code, Condition
from food.guardian import locks
from food.guardian.activity_watch import ActivityWatch
from food.guardian.adoption import Adoption
from food.guardian.cleanup import clear_pacemaker_state
from food.guardian.cli_runner import CliRunner
from food.guardian.controllers.attributes import attribute_prefixes
from food.guardian.controllers.cib_version import CibReading
from food.guardian.crash_reporter import CrashReporter, wait_for_guardian_exit
from food.guardian.daemon_link import DaemonLink
from food.guardian.daemon_process import DaemonProcess
from food.guardian.drill_watch import DrillWatch
from food.guardian.fencing_watch import FencingWatch
from food.guardian.gateway_process import GatewayProcess
from food.guardian.gateway_settings import GatewaySettings, needs_certificates
from food.guardian.log_writer import QueuedLogger
from food.guardian.node_certificate import NodeCertificate
from food.guardian.pauses import PauseDetector, read_clocks
from food.guardian.processes import (
    OOM_NEVER,
    SignalPipe,
    action_timeout_s,
    describe_exit_status,
    has_pending_kill,
    package_command,
    python_command,
    reap_children,
    set_oom_score,
)
from food.guardian.reconciler import Reconciler
from food.guardian.reload import Reload, ReloadResult
from food.guardian.run_directory import AUTHORITY_FILE, CERTIFICATE_FILE, SOCKETS, RunDirectory
from food.guardian.secret_change import ATTRIBUTE as NEXT_KEYS_ATTRIBUTE
from food.guardian.secret_change import SecretChange
from food.guardian.startup.bootstrap_record import BootstrapRecord
from food.guardian.startup.last_good import LastGoodParameters
from food.guardian.startup.preflight import (
    EXIT_GENERIC,
    EXIT_INSTALLED,
    EXIT_OK,
    StartRefused,
    acquire_lock,
    has_parent_exited,
    keys_packet,
    make_owned_directory,
    prepare_log,
    refuse_on_os_error,
)
from food.guardian.startup.start_check import StartCheck
from food.guardian.startup.store_location import location_file, record_location
from food.guardian.startup.validation import check_start_and_find_owner, gateway_options
from food.guardian.witness_watch import WitnessWatch
from food.pacemaker.tools import Instance
from food.shared.logger import error_location
from food.shared.parameter_files import in_use_path
from food.shared.parameters import AUTO, GATEWAY, GATEWAY_ERROR, RELOADABLE
from food.shared.security.encryption_keys import INSECURE

LATE_WAKEUP_S = 0.2  # a loop that wakes this much too late was paused, probably together with its children
UNIT_START_S = 600.0  # TimeoutStartSec in deploy/food@.service
DAEMON_EXIT_POLL_S = 0.005  # interval of polling whether a killed guardian's daemon has exited
DAEMON_EXIT_S_MAX = 1.0  # after this long, it is enough that the daemon has received SIGKILL
# Only the parsers of the tools' output and node_certificate.py need these. They are imported while the daemon starts,
# and not at their first use: by then an upgrade may have removed or replaced them.
LATE_IMPORTS = ("datetime", "xml.etree.ElementTree", "xml.parsers.expat", "zlib", "food.shared.security.authority")


class Guardian:
    def __init__(self, given: Mapping[str, object], foreground: bool) -> None:
        """Resolve and check the command-line parameters `given`.

        Raises StartRefused, InvalidParameter, KeyMissing or KeyUnusable.
        """
        self.initial_arguments = given
        self.arguments = given  # the arguments that a start would get now, including reloaded values
        self.last_good = LastGoodParameters(given)
        self.start_check = StartCheck(self.last_good)  # periodically checks whether a restart would succeed
        effective = self.last_good.load_and_resolve(given)
        self.parameters = effective.parameters
        self.secrets = [effective.secret_in_use, effective.secret]  # until the daemon has its keys
        self.parameter_conditions = [Code.SETTING_REPLACED(detail=text) for text in effective.warnings]
        self.foreground = foreground
        self.instance_id = str(self.parameters["id"])  # names the instance's directories, log and keys
        self.external = bool(self.parameters["external"])  # systemd started this guardian, not Pacemaker
        self.has_resource_parameters = not self.external  # in `arguments`; systemd starts food without them
        self.owner = check_start_and_find_owner(self.parameters)
        self.daemon_lock: os.stat_result | None = None  # the daemon's lock file, until it is found missing
        self.stop_requested = False
        self.logger: QueuedLogger | None = None  # None until `prepare` has opened the log
        self.files = RunDirectory(str(self.parameters["run_dir"]))
        # With `external`, the resource's name is unknown until a resource adopts the daemon.
        self.instance = Instance("" if self.external else self.instance_id, str(self.parameters["node"] or ""))
        # A file outside data_dir that says whether this node has ever had the cluster's data.
        self.bootstrap_record = BootstrapRecord(location_file(self.instance_id, self.files.path), self.files.path)
        self.crash_reporter = CrashReporter()
        self.is_gateway_parent = False  # as the run directory says
        self.create_components()

    def create_components(self) -> None:
        """Create the poller, the reconciler and the process handles.

        The crash reporter, a fork that replaces a killed guardian, calls this again for its own descriptors.
        """
        self.poller = select.poll()
        self.reconciler = Reconciler(
            time.monotonic(),
            int(self.parameters["watchdog_ms"] or 0),
            self.instance,
            str(self.parameters["address"] or ""),
            external=self.external,
        )
        self.reconciler.watchdog.isolation_ms = int(self.parameters["isolation_ms"] or 0)
        self.reconciler.watchdog.set_start_timeout(action_timeout_s())
        self.pauses = PauseDetector(read_clocks())  # of the whole machine, such as a suspended VM
        self.cli_runner = CliRunner(self.reconciler, self.poller)
        self.daemon = DaemonProcess(self.poller, self.log)
        self.gateway = GatewayProcess(self.owner, self.reconciler.outbox, self.log, self.files.file(locks.GATEWAY_LOCK))
        self.gateway_settings = GatewaySettings(self.last_good, self.owner, self.log)
        self.gateway_settings.configure(self.parameters)
        self.node_certificate = NodeCertificate(self.files, self.owner)
        self.gateway_argv: list[str] = []  # the last command line for which a certificate was ready
        self.adoption = Adoption(self.instance, self.files, self.reconciler, self.log)
        self.reloader = Reload(self.last_good, self.instance_id)
        reading = CibReading(self.reconciler.cib_version)
        self.secret_change = SecretChange(self.parameters, self.instance, reading, self.log)
        self.drill_watch = DrillWatch(self.instance, CibReading(self.reconciler.cib_version), self.log)
        self.fencing_watch = FencingWatch(self.instance, CibReading(self.reconciler.cib_version), time.monotonic())
        self.activity_watch = ActivityWatch(self.reconciler.quiet, self.poller, self.report_activity, time.monotonic())
        self.witness_watch = WitnessWatch(str(self.parameters["data_dir"]), in_use_path("witness", self.parameters))
        self.witness_watch.configure(self.parameters["witness"], may_be_incomplete=not self.has_resource_parameters)
        self.daemon_link = self.new_daemon_link()

    def new_daemon_link(self) -> DaemonLink:
        parts = self.daemon, self.reconciler, self.files, self.adoption, self.bootstrap_record, self.instance
        return DaemonLink(
            *parts,
            instance_id=self.instance_id,
            reload=self.reload,
            parameters_differ=self.parameters_differ,
            set_witness_in_use=self.witness_watch.set_id_in_use,
            log=self.log,
        )

    def report_activity(self, is_watching: bool) -> None:
        """Tell the daemon at once that the CIB may have changed, or it would trust an outdated answer (O17)."""
        self.daemon.send_merged({"activity": is_watching})
        self.daemon.flush()

    def log(self, level: str, text: str) -> None:
        if self.logger:
            self.logger.log(level, text)

    def drain_log(self) -> None:
        """Wait a moment for the last log lines to be written. Call this before the process exits."""
        if self.logger:
            self.logger.drain()

    # Start

    def prepare(self) -> None:
        """Create the directories, open the log and acquire the locks. Raises StartRefused on failure.

        This also records the data directory's location. If systemd started the guardian, it deletes the promotion score
        and attributes that a killed predecessor left in Pacemaker.
        """
        if self.owner.uid is not None:  # this process runs as root
            parent = os.path.dirname(self.files.path)
            with refuse_on_os_error(parent):
                os.makedirs(parent, 0o755, exist_ok=True)
        make_owned_directory(self.files.path, 0o750, self.owner)
        data_dir, location_path = str(self.parameters["data_dir"]), location_file(self.instance_id, self.files.path)
        make_owned_directory(data_dir, 0o700, self.owner)
        prepare_log(self.instance_id, self.owner)
        level = str(self.parameters["log_level"])
        self.logger = QueuedLogger(self.instance_id, "guardian", level, foreground=self.foreground)
        self.bootstrap_record.load(data_dir)  # whether this node has ever had the cluster's data
        if error := record_location(location_path, data_dir):
            self.log("warning", error)
        self.lock = acquire_lock(self.files.file(locks.GUARDIAN_LOCK), "food is already running: {}; stop it first")
        if not self.foreground and not self.external and has_parent_exited():
            # The start was killed. The stop after it may have found this lock free, so food must not come up any more.
            raise StartRefused(
                EXIT_GENERIC, "start aborted: Pacemaker's start action that launched food is no longer running"
            )
        self.record_gateway_parent()  # first, or a lingering gateway would take this guardian for one without a gateway
        if self.external:
            # "clearing" tells the agent not to expect a daemon yet.
            locks.write_holder(self.lock, os.getpid(), "external clearing")
            self.adoption.clear_predecessor(self.instance_id)
        with refuse_on_os_error(self.files.path):
            locks.write_holder(self.lock, os.getpid(), "external" if self.external else "")
        for condition in self.parameter_conditions:
            self.log("error", condition.text)
        self.lock_tools_and_load_attribute_names()  # after the cleanup, which waits for that lock

    def lock_tools_and_load_attribute_names(self) -> None:
        """Load the names of the node attributes that an earlier guardian may have left in Pacemaker.

        This also acquires the shared lock that CLI subprocesses inherit, by which a later guardian detects orphans.
        """
        refusal = "cannot start food: {}, which is not food; terminate that process"
        self.cli_runner.lock = acquire_lock(self.files.file(locks.TOOLS_LOCK), refusal, shared=True)
        self.files.load_attribute_names(attribute_prefixes(self.instance_id, self.instance.resource))
        self.reconciler.attributes.mark_unknown(self.files.attribute_names)

    def run(self) -> int:
        return self.run_until_stopped(self.start_daemon)

    def run_until_stopped(self, begin: Callable[[], None]) -> int:
        """Call `begin`, run the main loop until it stops, clean up, and return the exit status.

        An unexpected exception is logged and raised as StartRefused, even long after the start, because `main` turns
        that into a message and an exit status. The crash reporter, a separate process, then does the cleanup.
        """
        self.signals = SignalPipe(self.poller)
        try:
            begin()
            self.redirect_stdio()
            self.loop()
        except StartRefused:
            raise
        except Exception as error:  # the daemon dies with this process, and nobody else would say why
            text = f"the guardian failed, please report it: {type(error).__name__}: {error} ({error_location(error)})"
            self.log("error", text)
            self.files.write_reason_for_agent(text)
            self.reconciler.reason = text
            self.crash_reporter.send_state(self.serialize_state())
            raise StartRefused(EXIT_GENERIC, text) from None
        finally:
            self.reloader.cancel()
            self.gateway_settings.cancel()
            self.node_certificate.cancel()
            self.secret_change.cancel()
            self.witness_watch.cancel()
            self.activity_watch.cancel()
            self.drill_watch.cancel()
            self.fencing_watch.cancel()
            self.cli_runner.kill_all()  # a tool that hangs would act later, perhaps on the next daemon's behalf
        for name in ("moving", *SOCKETS, CERTIFICATE_FILE, AUTHORITY_FILE):  # "moving" marks a failover in progress
            self.files.remove(name)
        # Files in the run directory tell a later stop or guardian to delete this node's promotion score and attributes
        # from Pacemaker. Remove them only if nothing is left there, either from this guardian or from a killed one.
        if self.reconciler.is_cleared(time.monotonic()) and not self.adoption.cleanup_incomplete:
            self.files.forget_attributes_and_adoption()
        self.crash_reporter.stop()
        reason = self.reconciler.reason
        self.log("warning" if reason else "notice", "guardian exiting" + (f": {reason}" if reason else ""))
        return self.exit_status()

    def exit_status(self) -> int:
        if self.stop_requested:
            return EXIT_OK
        return EXIT_INSTALLED if self.daemon.exit_status == EXIT_INSTALLED else EXIT_GENERIC

    def start_daemon(self) -> None:
        """Remove the previous daemon's sockets and marker files, acquire the daemon's lock, and start the daemon."""
        set_oom_score(OOM_NEVER)  # the crash reporter and the CLI tools inherit this
        self.files.remove_stale_files()
        refusal = "another food daemon still runs: {}; stop the resource first"
        lock = acquire_lock(self.files.file(locks.DAEMON_LOCK), refusal)
        self.daemon_lock = os.fstat(lock)
        self.daemon.start(self.daemon_command(), self.owner, lock, foreground=self.foreground)
        # The file `attributes` tells a stop that there may be state to clear. If names were loaded, it exists already.
        if not self.external and not self.files.attribute_names:
            with refuse_on_os_error(self.files.path):
                self.files.write_attribute_names()
        self.log("info", f"started the daemon as process {self.daemon.pid}, user {self.owner.name}")
        for name in LATE_IMPORTS:
            with contextlib.suppress(ImportError):  # its user reports it
                __import__(name)

    def daemon_command(self) -> list[str]:
        program = self.parameters["daemon"]
        if program is None:
            return package_command("food.daemon")
        return [*python_command(), str(program)] if str(program).endswith(".py") else [str(program)]

    def record_gateway_parent(self) -> None:
        """Tell the agent and a lingering gateway whether this guardian has a gateway, if that has changed."""
        if self.gateway_settings.expects_gateway and not self.is_gateway_parent:
            self.files.write_gateway_parent(os.getpid())
        elif self.is_gateway_parent and not self.gateway_settings.expects_gateway:
            self.files.remove("gateway.parent")
        self.is_gateway_parent = self.gateway_settings.expects_gateway

    @property
    def is_gateway_pending(self) -> bool:
        return self.gateway_settings.is_pending or self.node_certificate.is_pending

    def gateway_addresses(self) -> list[str]:
        """Return the addresses besides loopback that the gateway listens on, or [] if none should run now."""
        links = self.daemon_link.addresses.get(self.instance.node, "")
        is_wanted = self.daemon.pid and self.reconciler.phase in ("starting", "up")  # both start at the same time
        if not links or not is_wanted:
            return []
        return [*filter(None, f"{links},{self.parameters['client_addresses'] or ''}".split(","))]

    def reconcile_gateway(self, now: float) -> None:
        """Have the gateway's parameters tried and saved, its certificate issued, and its process run with both."""
        settings, addresses = self.gateway_settings.in_effect, self.gateway_addresses()
        is_auto = addresses and settings.get("etcd_cert") == AUTO
        hosts = ["127.0.0.1", *addresses, self.instance.node, *str(settings.get("etcd_hosts") or "").split(",")]
        self.node_certificate.request(self.daemon_link.keys if is_auto else None, hosts, now)
        self.record_gateway_parent()
        self.gateway_argv = self.gateway_command()
        self.gateway.reconcile(self.gateway_argv, now)
        if addresses:
            is_serving = self.gateway.is_serving(self.gateway_argv, needs_certificates(settings))
            is_listening = is_serving and not self.node_certificate.is_pending
            self.gateway_settings.begin_if_due(["127.0.0.1", *addresses], is_listening, now)
            if not settings:
                self.gateway.cert_expiries = None

    def gateway_command(self) -> list[str]:
        """Return the gateway's command line, or [] if none should run now. Any change replaces the running one."""
        settings, addresses, keys = self.gateway_settings.in_effect, self.gateway_addresses(), self.daemon_link.keys
        if not settings or not addresses:
            return []
        client_port = int(self.parameters["port"] or 0) + 2  # `port` and the next one carry the traffic between nodes
        daemons = [self.files.file("client.sock")]
        for links in (links for node, links in self.daemon_link.addresses.items() if node != self.instance.node):
            daemons += [f"[{ip}]:{client_port}" if ":" in ip else f"{ip}:{client_port}" for ip in links.split(",")]
        command = [*package_command("food.gateway"), "--beats", "--daemons", ",".join(daemons)]
        command += ["--addresses", ",".join(addresses)]
        if settings["etcd_cert"] == AUTO:
            if not keys or self.node_certificate.is_pending:
                return self.gateway_argv
            command += ["--secret", keys["name"]]  # so that a new secret replaces the gateway
            settings = {**settings, **self.node_certificate.parameters()}
        command += gateway_options(settings)
        # A set that is only kept must not lose its TLS, nor may it keep `plaintext` in force.
        return (
            [*command, "--plaintext"] if settings["plaintext"] == self.parameters["plaintext"] == INSECURE else command
        )

    def redirect_stdio(self) -> None:
        """Redirect the standard streams to /dev/null, unless running in the foreground.

        The agent's start action reads standard error until it is closed. Later errors go only to the log.
        """
        if self.foreground:
            return
        null = os.open(os.devnull, os.O_RDWR)
        for descriptor in (0, 1, 2):
            os.dup2(null, descriptor)
        os.close(null)

    # The loop

    def loop(self) -> None:
        """Wait for input or a timer, process the input and act on it, until the guardian may exit."""
        now = time.monotonic()
        self.act(now)
        while not self.reconciler.may_exit(now) or self.gateway.is_leaving(now):
            # A long sleep must not look like a pause of the machine.
            pause_check_at = now + self.reconciler.peer_checks.pause_threshold_s / 4
            timers = self.reconciler.wake_at(now), self.cli_runner.wake_at(), self.gateway.wake_at(now)
            now = self.wait(now, min(*timers, pause_check_at, self.secret_change.switch_at))
            self.stop_if_lock_file_removed(now)
            self.act(now)

    def wait(self, now: float, wake_at: float) -> float:
        """Process input until `wake_at`, or until some of it needs a decision. Return the time.

        Most wakeups bring only a heartbeat or a tool's output. Deciding anew after each would double the idle cost.
        """
        while True:
            timeout_ms = max(0, min(wake_at, self.cli_runner.read_at(now)) - now) * 1000 + 1
            self.poller.poll(timeout_ms)
            late_s = time.monotonic() - now - timeout_ms / 1000
            now = time.monotonic()
            if late_s > LATE_WAKEUP_S:
                self.reconciler.watchdog.on_guardian_pause(late_s, now)
                self.gateway.on_guardian_pause(late_s)
            has_news = self.read_input(now)
            if has_news or now >= wake_at or not self.is_steady:
                return now

    @property
    def is_steady(self) -> bool:
        """Whether nothing waits for the next heartbeat, for the gateway's next line, or for room in the socket."""
        is_daemon_steady = self.reconciler.phase == "up" and not self.reconciler.stalls.stalled
        return is_daemon_steady and not self.gateway.is_starting and not self.daemon.has_unsent_packets

    def stop_if_lock_file_removed(self, now: float) -> None:
        """Shut down if the guardian's lock file was removed or replaced, or kill the daemon if its lock file was.

        The agent would report food as stopped, yet could not start a new instance while this one holds the store.
        """
        if self.stop_requested:
            return
        if not self.files.is_same_file(locks.GUARDIAN_LOCK, os.fstat(self.lock)):
            reason = f"somebody removed {self.files.file(locks.GUARDIAN_LOCK)}"
            self.log(
                "error", f"{reason}: stopping food, so that it can be restarted; keep cleanup jobs away from there"
            )
            self.stop(now)
            self.files.write_reason_for_agent(reason)
        elif self.daemon.pid and self.daemon_lock and not self.files.is_same_file(locks.DAEMON_LOCK, self.daemon_lock):
            self.daemon_lock = None  # the saved stat result; this closes nothing
            self.reconciler.set_exit_reason(f"somebody removed {self.files.file(locks.DAEMON_LOCK)}")
            self.daemon.signal(signal.SIGKILL)  # now: the agent considers it dead, so no demote would reach it

    def read_input(self, now: float) -> bool:
        """Process pending input: the daemon's packets, subprocess output, signals and child exits.

        Return whether a child has exited, a quiet period has ended, or the daemon has sent more than heartbeats.
        The packets come first, so that the watchdog has seen every heartbeat.
        """
        has_news = self.daemon_link.read(now)
        has_news |= self.activity_watch.read(now)
        self.daemon.read_stderr()
        self.cli_runner.read()
        if self.signals.termination_requested():
            self.stop(now)
        for pid, status in reap_children():
            self.on_child_exit(pid, status, now)
            has_news = True
        return has_news

    def on_child_exit(self, pid: int, status: int, now: float) -> None:
        """Pass a child's exit to the component that started it.

        Components that fork short tasks recognize their own child, and return a false value for any other PID.
        """
        if pid == self.daemon.pid:
            self.daemon_died(status, now)
        elif pid == self.gateway.pid:
            self.gateway.on_exit(status, self.gateway_command(), now)
        elif pid == self.gateway.predecessor_pid:
            self.gateway.on_predecessor_exit()
        elif write_error := self.last_good.on_child_exit(pid, now):
            self.log("warning", write_error)
        elif (conditions := self.start_check.on_child_exit(pid)) is not None:  # would a restart succeed?
            if self.start_check.has_other_secret:
                self.start_check.expedite()
                self.reloader.request(self.arguments)
            else:
                self.set_parameter_conditions(conditions)
            self.daemon_link.send_backup_time(self.start_check.backup_made_s)
        elif reload_result := self.reloader.on_child_exit(pid):
            self.apply_reload(reload_result)
        elif (
            self.witness_watch.on_child_exit(pid)
            or self.gateway_settings.on_child_exit(pid, now)
            or self.node_certificate.on_child_exit(pid)
            or self.secret_change.on_child_exit(pid, now)
            or self.activity_watch.on_child_exit(pid, now)
            or self.drill_watch.on_child_exit(pid, now)
            or self.fencing_watch.on_child_exit(pid, now)
            or self.bootstrap_record.on_child_exit(pid, now)
            or (self.logger and self.logger.on_child_exit(pid))
        ):
            pass  # they have handled it
        elif pid == self.crash_reporter.pid:
            self.crash_reporter.on_exit()
            self.log("warning", f"food's crash reporter process exited ({describe_exit_status(status)}): restarting it")
        else:
            self.cli_runner.on_child_exit(pid, status, now)

    def act(self, now: float) -> None:
        """Carry out the reconciler's decisions: update the daemon, supervise the children and run the due jobs."""
        self.send_hello()  # only once: the daemon's initial settings
        self.daemon_link.send_addresses()
        self.daemon_link.send_clone_record()
        if self.daemon.pid:
            self.witness_watch.begin_if_due(now)
        self.daemon_link.send_witness(self.witness_watch.witness, self.witness_watch.kept)
        if self.reconciler.phase == "up" and self.reconciler.adopted:
            self.activity_watch.begin_if_due(now)
            self.drill_watch.begin_if_due(now)
            self.fencing_watch.begin_if_due(self.reconciler.other_members, self.parameters, now)
        self.advance_secret_change(now)
        expects_start = self.signals.is_restart or self.reconciler.phase == "dead"
        self.gateway.may_linger = expects_start and not self.external
        self.reconcile_gateway(now)
        self.bootstrap_record.persist_if_due(now)
        if self.reconciler.attributes.must_retry_persist(now):
            self.daemon_link.persist_attribute_names(now)
        is_gateway_starting = self.gateway.is_starting or self.gateway.is_outdated or self.reloader.is_pending
        is_gateway_starting = is_gateway_starting or self.is_gateway_pending
        self.daemon_link.send_health_changes(
            self.conditions(), self.gateway.cert_expiries, is_gateway_starting, self.gateway.has_inherited_port
        )
        if self.reconciler.phase == "up" and not self.reloader.is_pending:
            self.last_good.persist(self.parameters, now)  # as the fallback for invalid values at a later start
            self.start_check.begin_if_due(self.arguments, self.parameters, self.secret_change.file_keys, now)
        if self.reconciler.decide_kill(now):
            is_promoted = (
                self.reconciler.phase == "up" and self.reconciler.role == "primary" and self.reconciler.adopted
            )
            if is_promoted and not self.reconciler.must_restart_first:
                # Tell the agent that a failover begins. Do not wait for the exit, which a hanging disk may delay.
                self.files.write_failover_marker(now)
            self.daemon.signal(signal.SIGKILL)
        if self.reconciler.awaits_demote() and self.files.has("demoted"):  # the agent creates that file
            self.log("notice", "Pacemaker has demoted food on this node after food's daemon died")
            self.reconciler.on_demoted(now)
        if self.reconciler.finish_release(now):
            self.adoption.release()
            self.reload(agent_parameters={})  # the resource's parameters no longer apply
            self.daemon.send({"adopted": None})
        self.reconciler.stop_if_exit_due(now)
        self.cli_runner.cancel(lambda job: self.reconciler.is_obsolete(job, now))
        self.cli_runner.kill_timed_out(now)
        self.run_tools(now)
        self.reloader.begin_if_due(now)
        self.flush_outbox()
        self.maintain_crash_reporter(now)
        if self.logger:
            self.logger.flush()

    def advance_secret_change(self, now: float) -> None:
        """Show the other nodes a new secret, and give the daemon its keys once that is decided."""
        reconciler, change = self.reconciler, self.secret_change
        self.daemon_link.send_keys(change.keys)
        if reconciler.phase != "up" or reconciler.is_stopping_or_releasing:
            change.cancel()
            return
        # An empty store does not know the members, so any node may be one.
        other_nodes = [node for node in reconciler.nodes.addresses or () if node != self.instance.node]
        change.begin_if_due(reconciler.other_members if reconciler.has_members else other_nodes, now)
        name = NEXT_KEYS_ATTRIBUTE.format(self.instance.resource)
        if change.attribute and reconciler.adopted and reconciler.attributes.set_own(name, change.attribute):
            self.daemon_link.persist_attribute_names(now)

    def run_tools(self, now: float) -> None:
        self.reconciler.failure_report.wall_clock_offset_s = time.time() - time.monotonic()
        while not self.cli_runner.is_full() and (job := self.reconciler.next_job(now)):
            if job.kind == "get_history":  # the failure report may never succeed, so let monitors report too
                self.files.remove("moving")
            # Once Pacemaker sees an attribute, the crash reporter must know the exit attribute that replaces it.
            self.crash_reporter.send_state(self.serialize_state())
            self.cli_runner.start(job, now)

    def flush_outbox(self) -> None:
        """Send the queued replies to the daemon, write the queued log lines, and record new daemon failures.

        This also tells the daemon if the machine was paused for long enough to have been fenced.
        """
        outbox = self.reconciler.outbox
        paused_s = self.pauses.clock_advance_s(read_clocks())
        if outbox.peer_checks:  # the hardware clock is slow to read, and matters only before a peer check's result
            paused_s = max(paused_s, self.pauses.paused_s_by_hardware_clock())
        self.daemon_link.send_replies(paused_s)
        for level, text in outbox.lines:
            self.log(level, text)
        if outbox.startup_wait_reason and self.reconciler.daemon_alive:
            self.files.write_reason_for_agent(outbox.startup_wait_reason)
        if outbox.new_failures:
            self.files.add_failures(outbox.new_failures)
            self.files.write_last_failure(f"{time.strftime('%Y-%m-%d %H:%M:%S')} {self.reconciler.failure_report.why}")
            self.daemon.send({"failures": self.files.failures})  # the total since boot, for the metrics
        outbox.clear()
        self.daemon.flush()

    def stop(self, now: float) -> None:
        if self.stop_requested:
            return
        self.stop_requested = True
        if self.external and self.reconciler.adopted and self.daemon.pid:
            self.files.write_reason_for_agent("stopped from outside Pacemaker, while Pacemaker was managing it")
        self.reconciler.stop(now)
        self.daemon.signal(signal.SIGTERM)

    def daemon_died(self, status: int, now: float) -> None:
        self.daemon.on_exit(status)
        if self.external and not self.stop_requested:
            self.gateway.kill(now)  # a drain could delay the recovery
        self.daemon_link.read(now)  # the daemon's last packets carry its role and exit reason
        self.daemon.read_stderr()
        self.begin_reporting_daemon_death(describe_exit_status(status, self.daemon.last_error), now)

    def begin_reporting_daemon_death(self, exit_description: str, now: float) -> None:
        """Start to tell Pacemaker of the daemon's death, so that it promotes another node and restarts this one."""
        was_loading = self.reconciler.phase == "starting" and self.files.has("daemon-loading")
        self.reconciler.daemon_died(exit_description, now)
        if was_loading:
            self.files.record_failed_load(self.reconciler.reason)
        if self.reconciler.awaits_demote():
            self.files.write_failover_marker(now)  # before the reason, because that is what a monitor waits for
        if self.reconciler.reason:
            self.files.write_reason_for_agent(self.reconciler.reason)
        if not self.stop_requested:
            self.cli_runner.cancel(lambda job: not self.reconciler.may_outlive_daemon(job))

    # Crash reporter

    def maintain_crash_reporter(self, now: float) -> None:
        """Keep the crash reporter, a fork that replaces this guardian if it is killed, running and up to date.

        It is started only once the daemon is up.
        """
        if self.reconciler.phase == "up" and not self.crash_reporter.pid:
            if now < self.crash_reporter.next_start_at:
                return
            try:
                self.crash_reporter.start(now, self.run_crash_reporter)
            except OSError as error:
                self.log(
                    "warning",
                    f"cannot start the crash reporter process: {error.strerror}; food keeps running, retrying",
                )
        self.crash_reporter.send_state(self.serialize_state())

    def serialize_state(self) -> bytes:
        """Serialize the state that the crash reporter needs to replace this guardian if it is killed.

        That is the daemon's role, why it died, the node attributes to set after its death, whether to stop, and whether
        the other members need this one.
        """
        reconciler = self.reconciler
        state = [reconciler.role, reconciler.reason, reconciler.attributes.exit_attributes, self.stop_requested]
        return json.dumps([*state, reconciler.stalls.is_indispensable]).encode()

    def run_crash_reporter(self, guardian_socket: socket.socket) -> int:
        """Wait in the forked crash reporter for the guardian to die, then take its place. Return the exit status.

        If systemd started the guardian, it starts another, so this only deletes the promotion score and attributes.
        """
        state_at_fork = self.serialize_state()
        os.close(self.cli_runner.lock)  # otherwise this process would look like an orphaned tool
        self.daemon.close_inherited_descriptors()
        self.create_components()
        if self.logger:
            self.logger.reset()
        guardian_state = wait_for_guardian_exit(guardian_socket) or state_at_fork
        try:
            if not self.external:
                return self.run_until_stopped(lambda: self.replace_killed_guardian(guardian_state))
            locks.write_holder(self.lock, os.getpid(), "external clearing")  # the agent then expects no daemon
            if self.files.has("adopted"):  # a resource managed the daemon
                self.log("error", "the guardian died: deleting this node's promotion score and attributes")
                clear_pacemaker_state(self.files, self.instance_id)  # if that fails, the next guardian tries again
            return EXIT_OK
        finally:
            self.drain_log()

    def replace_killed_guardian(self, guardian_state: bytes) -> None:
        """Restore a killed guardian's state from `guardian_state`, in its forked successor, the crash reporter.

        The kernel kills the daemon together with its guardian. This waits for its death, and then starts to delete the
        promotion score and to report the failure to Pacemaker.
        """
        locks.write_holder(self.lock, os.getpid())
        role, reason, exit_attributes, stop_requested, is_indispensable = json.loads(guardian_state)
        self.log("error", "food's supervisor (guardian) died, which stops food: the crash reporter takes over")
        self.wait_for_daemon_death()
        # A tool of the killed guardian may still set what is deleted now. Then the agent's stop has to clear once more.
        self.adoption.cleanup_incomplete = not locks.wait_until_free(self.files.file(locks.TOOLS_LOCK), 0)
        self.lock_tools_and_load_attribute_names()
        now = time.monotonic()
        self.reconciler.role_changed(role, now)
        self.reconciler.attributes.exit_attributes = exit_attributes
        self.reconciler.stalls.is_indispensable = is_indispensable
        if stop_requested:
            self.stop(now)
        self.begin_reporting_daemon_death(reason or "its guardian was killed", now)

    def wait_for_daemon_death(self) -> None:
        """Wait until a killed guardian's daemon has exited, or is killed and a hung disk keeps it from exiting."""
        deadline = time.monotonic() + DAEMON_EXIT_S_MAX
        while (pid := locks.holder(self.files.file(locks.DAEMON_LOCK))) is not None:
            if time.monotonic() >= deadline and has_pending_kill(pid):
                return
            time.sleep(DAEMON_EXIT_POLL_S)

    # Packets to the daemon

    def send_hello(self) -> None:
        """Send the daemon its first packet, with settings, nodes and keys, once Corosync's node list is known."""
        addresses = self.reconciler.nodes.addresses
        if self.daemon_link.addresses or not addresses or not self.daemon.pid:
            return
        self.files.remove("reason")
        if self.external:  # the daemon now loads its store, within the unit's start timeout
            self.reconciler.watchdog.set_start_timeout(UNIT_START_S)
        # This runs while the daemon imports its modules.
        self.secret_change.start(*(keys_packet(secret, self.instance_id) for secret in self.secrets))
        self.secrets = []
        keys = self.secret_change.keys
        self.daemon_link.send_hello(self.parameters, keys, self.witness_watch.witness, self.conditions())

    def conditions(self) -> list[Condition]:
        """Return the health problems that the guardian has found, for the daemon to show to operators.

        They concern the parameters, the witness file, scheduled backups, the etcd gateway, Corosync's node list, the
        last drill, the fencing, the node attributes, and the file which records that this node has had data.
        """
        nodes = self.reconciler.nodes
        node_list_error = Code.START_WOULD_FAIL(detail=nodes.address_error) if nodes.address_error else None
        others = self.reloader.condition, *self.gateway_conditions(), node_list_error, self.bootstrap_record.condition
        watched = self.witness_watch.condition, *self.drill_watch.conditions, *self.fencing_watch.conditions
        secret = self.secret_change.condition, self.secret_change.save_condition
        problems = *secret, *others, *watched, self.attribute_condition()
        return [*self.parameter_conditions, *filter(None, problems), *self.gateway.warnings]

    def gateway_conditions(self) -> list[Condition | None]:
        problem = self.node_certificate.condition or self.gateway.problem()
        if not problem and self.is_gateway_pending:
            problem = Code.GATEWAY_OUTDATED() if self.gateway.pid else Code.GATEWAY_STARTING()
        return [self.gateway_settings.condition, problem]

    def attribute_condition(self) -> Condition | None:
        """Return why informative node attributes are outdated, unless an error that blocks a failover says it."""
        error = self.reconciler.attributes.persistent_error(essential=False)
        if not error or self.reconciler.cib_update_error():
            return None
        return Code.PACEMAKER_TOOL_FAILS(detail=error)

    def reloadable_arguments(self, agent_parameters: dict[str, object]) -> dict[str, str]:
        """Return a value for every reloadable parameter: the agent's from `agent_parameters`, or "" if it is unset.

        If systemd started the guardian, an unset parameter falls back to the original command line. Otherwise, one that
        the agent omits keeps its value: an older agent does not know that it is reloadable.
        """
        if self.external:
            values = {**self.initial_arguments, **{name: value for name, value in agent_parameters.items() if value}}
        else:
            values = {**self.arguments, **agent_parameters}
        return {name: str(values.get(name) or "") for name in RELOADABLE}

    def parameters_differ(self, agent_parameters: dict[str, object]) -> bool:
        new_arguments = self.reloadable_arguments(agent_parameters)
        return any(str(self.arguments.get(name) or "") != value for name, value in new_arguments.items())

    def reload(self, agent_parameters: dict[str, object]) -> None:
        """Begin to apply the reloadable parameters that the agent sent through the daemon.

        A parameter that the agent does not set falls back to the configuration file. If systemd started this instance
        (the resource parameter external=true), the command line's value takes precedence over that file. An invalid
        value is replaced by the last good one (last_good.py).
        """
        self.arguments = {**self.initial_arguments, **self.reloadable_arguments(agent_parameters)}
        self.has_resource_parameters = "witness" in agent_parameters  # false once the resource has released it
        self.start_check.expedite()
        self.reloader.request(self.arguments)

    def apply_reload(self, result: ReloadResult) -> None:
        self.set_parameter_conditions(result.conditions)
        if (parameters := result.parameters) is None:
            return
        before, self.parameters = self.parameters, parameters
        self.gateway_settings.configure(parameters)
        self.reconciler.watchdog.heartbeat_limit_ms = int(parameters["watchdog_ms"] or 0)
        self.reconciler.watchdog.isolation_ms = int(parameters["isolation_ms"] or 0)
        self.witness_watch.configure(parameters["witness"], may_be_incomplete=not self.has_resource_parameters)
        if self.logger:
            self.logger.set_level(str(parameters["log_level"]))
        names = [name for name in RELOADABLE if name not in GATEWAY or GATEWAY_ERROR not in parameters]
        changes = [f"{name}={parameters[name]}" for name in names if before[name] != parameters[name]]
        self.log("notice" if changes else "debug", f"parameters reloaded: {', '.join(changes) or 'no change'}")
        self.secret_change.on_file_read(result.keys, is_requested=before["key_file"] != parameters["key_file"])
        self.daemon_link.send_settings(parameters, self.secret_change.keys)

    def set_parameter_conditions(self, conditions: list[Condition]) -> None:
        """Replace the warnings about parameters that the node attribute food-state shows, and log the new ones."""
        for condition in conditions:
            if condition not in self.parameter_conditions:
                self.log("error", condition.text)
        self.parameter_conditions = conditions
