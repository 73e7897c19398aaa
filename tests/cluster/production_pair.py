"""A pair that the previous release's manual has taken to production, and an operator who upgrades it.

It has a witness, TLS from its own CA, users, a drill's result, mail, and scheduled backups on one node.
"""

from __future__ import annotations

import contextlib
import itertools
import re
from collections.abc import Iterator, Sequence
from pathlib import Path

from cluster import drills, witness_host
from cluster.mailbox import Mailbox
from cluster.monitoring import wait_check
from cluster.operations import Cluster, Load
from cluster.outside import HOME, Units
from cluster.page_reader import code_blocks
from cluster.pairs import other, times_logged, wait_served
from cluster.takeovers import set_up, wait_takeover_ready
from cluster.upgrading import INSTALL_S, build_package, speed_up_apt, upgrade_command, versions
from lab import Lab, layout
from lab.init import BOOT_SCRIPT
from support import handbook, wheel
from support.gateways import COMMAND_TIMEOUT, ETCDCTL_ENVIRONMENT
from support.older_versions import PREVIOUS, checkout

from food import PREVIOUS_RELEASE, __version__
from food.conditions.catalog import Code
from food.foodctl.health.evaluation import OK
from food.foodctl.interface import USAGE
from food.pacemaker.mail_alert import AGENT as ALERT_AGENT

ADDRESS = "ops@example.com"
BACK = "all members are back"
WITNESS = layout.CLIENT  # also the applications' host
SCHEDULED, UNSCHEDULED = "n1", "n2"  # the former has a timer of its own, and has had a drill
OWN_BACKUPS, NIGHTLY_BACKUPS = "/var/backups/food", "/var/backups/food-nightly"
EARLIER_BACKUPS = 15  # more than the default rotation keeps
# The nodes would share these directories with the machine.
MOUNT_OWN_DIRECTORIES = """#!/bin/sh -e
mkdir -p /var/log/root /var/log/backups
mount -n --bind /var/log/root /root
mount -n --bind /var/log/backups /var/backups
"""
# In food's log. On a busy machine, that question times out, which really blocks the takeover for a while.
SCHEDULER_FAILS = "whether it would promote this node failed"
OWN_CA = ("--cacert=ca.pem", "--cert=client.pem", "--key=client.key")


class ProductionPair:
    """The pair, and what its operator and its applications have seen of it so far."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.lab = cluster.lab
        self.directory = cluster.directory
        self.old_tree = checkout(PREVIOUS, self.directory / "old")
        self.packages = {
            PREVIOUS_RELEASE: build_package(self.directory / "old-packages", self.old_tree).parent,
            __version__: build_package(
                self.directory / "new-packages", wheel.copy_source(self.directory / "new")
            ).parent,
        }
        self.mailbox = Mailbox(cluster)
        self._mark = cluster.mark()  # when the mails were last read
        self._ports: dict[str, set[str]] = {}
        self._backups: set[tuple[str, str]] = set()  # each file's node, and its checksum with its path
        self._written: list[str] = []  # the keys whose writes the etcd ports have acknowledged
        self._numbers = itertools.count()

    def run(self, host: str, command: str, directory: Path | None = None) -> str:
        """Run a command of the manual, with yes for an answer. Return its output."""
        self.cluster.log(f"{host}# {command}")
        command = re.sub(r"(?m)^foodctl (restart|setup).*", r"\g<0> --yes", command)  # there is no terminal
        script = f"cd {directory or self.directory}; exec 2>&1; {command}"
        output = self.cluster.sh(host, script, input="y\n", timeout_s=2 * INSTALL_S)
        print(output)
        return output

    # --- The previous release's manual ---

    def set_up(self) -> None:
        cluster, old_packages = self.cluster, self.packages[PREVIOUS_RELEASE]
        self.run(WITNESS, "apt install ./food-witness_*.deb; systemctl enable --now food-witness", old_packages)
        self.run(WITNESS, "food witness add shop1 --address witness.example > shop1.witness")
        self._create_certificates()
        for node in cluster.hosts:
            cluster.sh(node, f"install /dev/stdin {BOOT_SCRIPT}; {BOOT_SCRIPT}", input=MOUNT_OWN_DIRECTORIES)
            self.run(node, "apt install ./food_*.deb", old_packages)
            self.run(node, "install -D -m 0600 shop1.witness /etc/food/witness")
            self.run(
                node, "install -m 644 ca.pem node.pem crl.pem /etc/food/; install -m 400 -o food node.key /etc/food/"
            )
        files = {"cert": "node.pem", "key": "node.key", "ca": "ca.pem", "crl": "crl.pem"}
        set_up(cluster, "etcd_port=2379", *(f"etcd_{name}=/etc/food/{file}" for name, file in files.items()))
        wait_takeover_ready(cluster)
        with drills.start(cluster, SCHEDULED) as drill:
            drills.finish(drill)
        cluster.boot(SCHEDULED)
        speed_up_apt(self.lab)  # the reboot has undone that
        drills.wait_stored(cluster, SCHEDULED)
        wait_takeover_ready(cluster)
        self._add_users()
        self._schedule_backups()
        set_up(cluster, f"--mail={ADDRESS}")
        self.wait_ok()
        assert "test mail" in self.take_mails()
        self._ports = self._listening_ports()

    def _create_certificates(self) -> None:
        """Create the CA, the nodes' certificate, and two for the user billing: `client`, and the revoked `leaked`."""
        page = (self.old_tree / "deploy/handbook/guides/etcd-tls.md").read_text()
        authority, server, client = (code for _, _, code in code_blocks(page, "Create the certificates"))
        revoke = code_blocks(page, "Revoke a client certificate")[0][2]
        leaked = f"{client}\n{revoke}".replace("client.", "leaked.")
        self.cluster.sh(WITNESS, f"cd {self.directory}; {authority}\n{client}\n{leaked}")
        self.cluster.sh(WITNESS, f"cd {self.directory}; {server.replace('10.0.0', layout.SUBNETS[0])}")

    def _add_users(self) -> None:
        commands = """foodctl role add billing
            foodctl role grant billing readwrite billing/ --prefix
            foodctl user add billing --no-password
            foodctl user grant-role billing billing
            foodctl client-key --user billing billing.key
            foodctl role add reports
            foodctl role grant reports read billing/ --prefix
            echo secret | foodctl user add reports --password-file -
            foodctl user grant-role reports reports
            foodctl user grant-role shared root
            foodctl auth enable"""
        self.run("n1", commands)

    def _schedule_backups(self) -> None:
        commands = f"""mkdir -p {OWN_BACKUPS}
            echo KEEP=90 >/etc/default/food-backup@food
            systemctl enable food-backup@food.timer
            for night in $(seq {EARLIER_BACKUPS}); do
                foodctl put night $night  # or two backups of one second would share a name
                foodctl backup --keep 90 --overdue-h 26 {OWN_BACKUPS}
            done"""
        self.run(SCHEDULED, commands)
        self._backups = self._backup_files()
        assert len(self._backups) == EARLIER_BACKUPS

    # --- This release's manual ---

    def step(self, number: int, *hosts: str) -> str:
        """Run the code block of one of the changelog's steps on these hosts, and return the last output."""
        steps = handbook.section("reference/changelog.md", f"Upgrade to {__version__}")
        text = re.search(rf"(?ms)^{number}\. .*?(?=^\d+\. |\Z)", steps)[0]
        (command,) = re.findall(r"```sh\n *(.*)\n *```", text)
        command = command.replace("ADDRESS", ADDRESS).replace("VERSION", "*")
        outputs = [self.run(host, command, self.packages[__version__]) for host in hosts]
        return outputs[-1]

    def prepare_and_install(self) -> None:
        """Take the changelog's steps 1 to 6."""
        assert PREVIOUS_RELEASE in self.run("n1", "foodctl --version")
        assert "Failover: ready" in self.run("n1", "foodctl status")
        self.step(5, "n1")
        self.run("n1", "mv /root/before-upgrade.backup .")  # to another machine
        self.step(6, *self.cluster.hosts)

    def restart(self, node: str, version: str) -> None:
        assert f"{node} is back, and runs version {version}" in self.run(node, f"foodctl restart {node}")

    def go_back(self, node: str) -> None:
        install = " ".join(upgrade_command("apt install --allow-downgrades", "OLD", "*"))
        self.run(node, install, self.packages[PREVIOUS_RELEASE])
        self.run(node, " ".join(upgrade_command("crm_resource --wait")))
        self.restart(node, PREVIOUS_RELEASE)
        advice = handbook.section("reference/changelog.md", "Restore into an older version")
        self.run(node, re.search(r"`(rm -f [^`]*)` on each node that has gone back", advice)[1])

    def upgrade_witness(self) -> None:
        ((_, _, commands),) = code_blocks((handbook.HANDBOOK / "guides/upgrade.md").read_text(), "Upgrade the witness")
        self.run(WITNESS, commands.replace("NEW", "*"), self.packages[__version__])
        self.wait_ok()
        assert __version__ in self.run(WITNESS, "food --version")
        # On a busy machine, the installation takes long enough for a mail.
        assert self.take_mails() in ([], ["witness unreachable", "'witness unreachable' is over"])

    def change_to_credentials(self) -> None:
        page = (handbook.HANDBOOK / "guides/security.md").read_text()
        make, switch = (code for _, _, code in code_blocks(page, "Change from your own certificate authority"))
        self.cluster.foodctl("setup", "--yes", "etcd_cert=auto", code=USAGE)  # it would lock the clients out
        self.run("n1", make)
        self.assert_users_work()
        self.run("n1", switch)
        credentials = ("--cacert=billing.d/ca.pem", "--cert=billing.d/cert.pem", "--key=billing.d/key.pem")
        for node in self.cluster.hosts:
            self.cluster.wait(
                lambda node=node: self._etcdctl(node, *credentials, "put", "billing/a", "1") == "OK\n", "TLS"
            )
            assert "permission denied" in self._etcdctl(node, *credentials, "put", "lamp", "on")
            assert "OK\n" not in self._etcdctl(node, *OWN_CA, credentials[0], "put", "billing/a", "1", is_refused=True)

    # --- What must hold ---

    def wait_ok(self) -> None:
        wait_takeover_ready(self.cluster)
        for node in self.cluster.hosts:
            wait_check(self.cluster, node, OK)

    def assert_as_before(self, *, upgraded: Sequence[str] = ()) -> None:
        """Check the pair after planned work. `upgraded` are the nodes that must run this release."""
        cluster = self.cluster
        self.wait_ok()
        running = {node: version.partition("+")[0] for node, version in versions(cluster).items()}
        expected = {node: __version__ if node in upgraded else PREVIOUS_RELEASE for node in cluster.hosts}
        assert running == expected, running
        assert not cluster.reasons()
        ports = self._listening_ports()
        assert ports == self._ports, (ports, self._ports)
        self.assert_users_work()
        promotions = [f"{action.node} is primary" for action in cluster.actions(self._mark, "promote")]
        assert self.take_mails() == promotions, promotions

    def _listening_ports(self) -> dict[str, set[str]]:
        script = "ss --no-header --listening --tcp --udp --numeric | awk '{ print $1, $5 }'"
        return {host: {*self.cluster.sh(host, script).splitlines()} for host in (*self.cluster.hosts, WITNESS)}

    def _etcdctl(self, node: str, *words: str, is_refused: bool = False) -> str:
        """Return the output of etcdctl on the applications' host. It retries a refused handshake until its timeout."""
        timeout = "--command-timeout=1s" if is_refused else COMMAND_TIMEOUT
        argv = ["env", f"--chdir={self.directory}", "etcdctl", f"--endpoints=https://{self.lab.address(node)}:2379"]
        done = self.lab.run(WITNESS, [*argv, timeout, *words], env=ETCDCTL_ENVIRONMENT, check=False)
        return done.stdout + done.stderr

    def assert_users_work(self) -> None:
        """Check that a certificate, a password and a key file each give their user's rights, and no more."""
        for node in self.cluster.hosts:
            key = f"billing/by-certificate/{next(self._numbers):03}"
            assert self._etcdctl(node, *OWN_CA, "put", key, "1") == "OK\n"
            self._written.append(key)
            assert "permission denied" in self._etcdctl(node, *OWN_CA, "put", "lamp", "on")
            reader = (*OWN_CA, "--user=reports:secret")
            keys = self._etcdctl(node, *reader, "get", "--prefix", "--keys-only", "billing/by-certificate/")
            assert keys.split() == self._written, keys
            assert "permission denied" in self._etcdctl(node, *reader, "put", key, "2")
            leaked = (word.replace("client.", "leaked.") for word in OWN_CA)
            assert "OK\n" not in self._etcdctl(node, *leaked, "put", key, "2", is_refused=True)
        endpoints = ",".join(f"{self.lab.address(node)}:{self.cluster.client_port}" for node in self.cluster.hosts)
        billing = (f"--endpoints={endpoints}", f"--key-file={self.directory}/billing.key")
        self.cluster.foodctl(*billing, "put", "billing/by-key-file", "1", node=WITNESS, code=0)
        assert "may not write" in self.cluster.foodctl(*billing, "put", "lamp", "on", node=WITNESS).err

    def _backup_files(self) -> set[tuple[str, str]]:
        script = "find /var/backups -name '*.backup' -exec sha256sum {} +"
        return {(node, line) for node in self.cluster.hosts for line in self.cluster.sh(node, script).splitlines()}

    def assert_a_night_adds_backups(self, directories: dict[str, str]) -> None:
        """Let systemd run each enabled timer's service. Only these directories gain a file, and none loses one."""
        units = HOME["XDG_RUNTIME_DIR"]
        enabled = "find -L /etc/systemd/system/timers.target.wants -name 'food*' -type f -printf '%f\\n'"
        with contextlib.closing(Units(self.lab, "basic.target")) as managers:
            for node in self.cluster.hosts:
                self.cluster.sh(node, f"mkdir -p {units}; ln -sf /usr/lib/systemd/system/food-backup*.service {units}")
                managers.start(node)
                for timer in self.cluster.sh(node, enabled).split():
                    managers.systemctl(node, "start", timer.replace(".timer", ".service"))
        files = self._backup_files()
        assert files >= self._backups, self._backups - files
        added = sorted((node, Path(line.split()[1])) for node, line in files - self._backups)
        self._backups = files
        assert [(node, str(path.parent)) for node, path in added] == sorted(directories.items()), added
        for node, path in added:
            self.cluster.foodctl("check-backup", path, node=node, code=0)

    def take_mails(self) -> list[str]:
        """Return the headlines of the new mails, once no more are to come."""
        headlines = [part.removeprefix("earlier: ") for gist in self.mailbox.take() for part in gist.split("; ")]
        self._mark = self.cluster.mark()
        if any(times_logged(self.cluster, node, SCHEDULER_FAILS) for node in self.cluster.hosts):
            headlines = [headline for headline in headlines if Code.TAKEOVER_BLOCKED.headline not in headline]
        return [headline for headline in headlines if not headline.startswith("writes continue")]  # compat: 0.11

    def assert_a_crash_is_mailed_by_the_survivor(self) -> None:
        """Kill the primary's daemon while only its peer runs alerts. Then let its own node's alert join in."""
        cluster, victim = self.cluster, self.cluster.primary()
        survivor = other(cluster, victim)
        cluster.sh(victim, f"mount -n --bind /bin/true {ALERT_AGENT}")
        cluster.kill(victim)
        cluster.wait(lambda: victim in cluster.fail_counts(), "the recorded failure")
        cluster.sh(survivor, "attrd_updater --refresh")  # which runs the alerts on the node that asks
        assert "signal" in self.mailbox.wait(f"food failed on {victim}")
        self.mailbox.wait(f"{survivor} is primary")
        cluster.sh(victim, f"umount -n --lazy {ALERT_AGENT}; attrd_updater --refresh")
        self.mailbox.wait(BACK)
        assert sorted(self.take_mails()) == [BACK, f"food failed on {victim}", f"{survivor} is primary"]
        wait_takeover_ready(cluster)
        for node in cluster.hosts:
            assert f"crashed or was killed on {victim}" in self.run(node, "foodctl history")

    def assert_the_gate_lets_the_backup_node_be_fenced(self, load: Load) -> None:
        cluster, primary = self.cluster, self.cluster.primary()
        backup = other(cluster, primary)
        self.lab.cut(backup)
        cluster.wait(lambda: cluster.on() == [primary], "a fencing through the gate")
        wait_served(cluster, load)
        self.mailbox.wait(f"{backup} is lost")
        cluster.repair()
        self.mailbox.wait(BACK)
        mails = self.take_mails()
        assert len(mails) == len({*mails}) and mails[-1] == BACK

    def findings(self) -> dict[str, tuple[int, list[str]]]:
        """Return the doctor's exit code and the names of its findings, by node."""
        reports = {node: drills.findings(self.cluster, node) for node in self.cluster.hosts}
        print(reports)
        return {node: (code, sorted(found)) for node, (code, found) in reports.items()}


@contextlib.contextmanager
def production_pair(directory: Path) -> Iterator[ProductionPair]:
    with Lab("upgrade-production", 2, token_ms=3000) as lab:
        speed_up_apt(lab)
        cluster = Cluster(lab)
        cluster.directory = directory
        cluster.set_property("load-threshold", "10000%")  # on a busy machine, Pacemaker would run one action at a time
        pair = ProductionPair(cluster)
        with witness_host.with_systemd(cluster):
            witness_host.let_packages_start_units(cluster)
            pair.set_up()
            yield pair
