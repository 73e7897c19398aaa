"""Two machines whose sbd has only a watchdog get a quorum device: without the doctor's steps, and with them."""

import time

from lab import layout
from machines.remedies import CONF, SETTINGS, doctor, findings, follow, on_both
from machines.scenarios import FENCED, RESET
from machines.setups import WATCHDOG_S, two_with_only_watchdogs

SETUP = two_with_only_watchdogs
# The block that `pcs quorum device add` writes. TLS is off, because pcs distributes its certificates through pcsd.
NET = ["net {", "algorithm: ffsplit", f"host: {layout.CLIENT_ADDRESS}", "tls: off", "}"]
DEVICE = r"\n".join(["device {", "model: net", "votes: 1", *NET, "}"])
ADD_THE_DEVICE = f"cp {CONF} {CONF}.before; sed -i 's/two_node: 1/{DEVICE}/' {CONF}; sync"
REMOVE_THE_DEVICE = f"sed '/two_node/d' {CONF}.before >{CONF}; sync"
DROP_INS = "/etc/systemd/system/sbd.service.d"


def set_start_timeout(lab, name, seconds):
    text = f"[Service]\\nTimeoutStartSec={seconds}\\n"
    on_both(lab, f"mkdir -p {DROP_INS}; printf '{text}' >{DROP_INS}/{name}.conf; systemctl daemon-reload")


def test_a_quorum_device_that_is_added_at_run_time_resets_both_nodes(cluster):
    """The doctor then explains why the cluster does not start, and its remedy brings the cluster back."""
    lab = cluster.lab
    with cluster.writing(writers=1, rate=1):
        began = time.monotonic()
        on_both(lab, ADD_THE_DEVICE)
        lab.sh("n1", "corosync-cfgtool -R")
        for node in lab.nodes:
            reset = lab.wait_for_journal(RESET, began, node).at
            assert lab.journal_matches("quorum using qdevice is distrusted", began, node)
            lab.wait_for_journal("Dependency failed for pacemaker", reset, node)
        lab.wait_booted(*lab.nodes)
        refused = doctor(lab, "n1")
        print(refused.stdout, refused.stderr)
        assert refused.returncode and "sync_timeout" in refused.stdout + refused.stderr
        on_both(lab, REMOVE_THE_DEVICE)
        lab.reset(*lab.nodes)
    on_both(lab, f"cp {CONF}.before {CONF}; sync")
    lab.sh("n1", "corosync-cfgtool -R")


def test_the_doctors_remedy_lets_a_node_survive_the_loss_of_the_primary(cluster, figure):
    """This test comes last, because the device stays."""
    lab, began = cluster.lab, time.monotonic()
    with cluster.writing(writers=1, rate=1):
        set_start_timeout(lab, "local", 2 * WATCHDOG_S)  # too short for the start delay
        found = findings(lab, "n1")
        assert found.keys() == {"watchdog-only", "sbd-no-start-delay"}
        on_both(lab, found["sbd-no-start-delay"]["command"])
        assert lab.sh("n1", "systemctl show sbd --property=TimeoutStartUSec --value").strip() == "1min 30s"
        set_start_timeout(lab, "very-slow-machine", 600)
        follow(lab, found["watchdog-only"]["remedy"], ADD_THE_DEVICE, pause_s=2 * WATCHDOG_S)
    found = findings(lab, "n1")
    assert found.keys() == {"no-fence-panic"}
    lab.sh("n1", found["no-fence-panic"]["command"])
    assert not lab.journal_matches(RESET, began)

    primary, backup = cluster.roles()
    with cluster.writing(writers=1, rate=1) as load:
        began = time.monotonic()
        lab.kill(primary)
        cluster.wait_written(load, lab.wait_for_journal(FENCED, began, backup).at)
        figure("write gap", load.gap_ms(began) / 1000)
        lab.start(primary)
    assert {line.node for line in lab.journal_matches(RESET, began)} == {primary}

    lab.sh(backup, f"echo SBD_WATCHDOG_TIMEOUT={WATCHDOG_S} >>{SETTINGS}")  # as a tool that rewrites the file does
    lab.sh(backup, "systemctl disable --now corosync-qdevice")
    found = findings(lab, backup)
    assert found.keys() == {"sbd-sync-timeout", "quorum-device-silent"}
    lab.sh(backup, found["quorum-device-silent"]["command"])
    follow(lab, found["sbd-sync-timeout"]["remedy"])
    assert not findings(lab, backup)
