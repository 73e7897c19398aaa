"""Reads the doctor's findings on a pair of machines, and follows their remedies."""

import json
import re
import time

from machines.emulator import SLOWDOWN
from machines.scenarios import DOCTOR_S

CONF, SETTINGS = "/etc/corosync/corosync.conf", "/etc/default/sbd"


def doctor(lab, node):
    return lab.run(node, ["foodctl", "doctor", "--timeout=60", "--output=json"], check=False, timeout_s=DOCTOR_S)


def findings(lab, node):
    """Return the findings by name, except for failover_s, and health conditions, which a stalled emulator can cause."""
    done = doctor(lab, node)
    print(done.stdout, done.stderr)
    ignored = "trouble", "no-failover-s"
    return {one["name"]: one for one in json.loads(done.stdout)["findings"] if one["name"] not in ignored}


def on_both(lab, script):
    for node in lab.nodes:
        lab.sh(node, script)


def follow(lab, remedy, edit_conf="", pause_s=0):
    """Carry out a remedy's numbered steps on both nodes. `edit_conf` is the script that edits corosync.conf.

    A service stops `pause_s` later on the second node, as with an operator who is slower than the watchdog.
    """
    for step in re.split(r";? \(\d+\) ", remedy)[1:]:
        if command := re.fullmatch("`(.*)`", step):
            script = command[1]
        elif setting := re.search(r"SBD_\w+=\d+", step):
            script = f"echo {setting[0]} >>{SETTINGS}"
        else:
            assert edit_conf and "corosync.conf" in step, step
            script = edit_conf
        for node in lab.nodes:
            print(time.strftime("%T"), f"{node}# {script}", flush=True)
            lab.sh(node, f"{script} && sync")
            if script.startswith("systemctl stop") and node == lab.nodes[0]:
                time.sleep(SLOWDOWN * pause_s)
