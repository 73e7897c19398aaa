"""Real firewalld, fapolicyd and sbd.service provoke the messages of `food install` and the doctor; the remedies work.

One machine is enough. The second node is absent, so Pacemaker lacks quorum and starts nothing.
"""

import json
import subprocess

import pytest
from lab import layout
from machines import image
from machines.scenarios import DOCTOR_S
from machines.vm_lab import VmLab
from support.paths import ROOT

NODE = "n1"
PORTS = ["9999", "10000", "10001"]
INSTALL = ["checkout/deploy/install", "--python", "/opt/food/bin/python"]
AS_FOOD = ["setpriv", "--reuid=food", "--regid=food", "--clear-groups"]
VIRTUAL_ENVIRONMENT = """
    python3 -m venv --without-pip --system-site-packages /opt/food
    cp -r /usr/lib/python3/dist-packages/zmq /usr/lib/python3/dist-packages/msgpack /opt/food/lib/python3*/site-packages
"""
ADD_A_LIBRARY = "cp -r /usr/lib/python3/dist-packages/uvloop /opt/food/lib/python3*/site-packages"
FIREWALLD = f"""
    ln -s {image.SPARE_MODULES} /usr/lib/modules
    firewall-offline-cmd --add-service=high-availability
    systemctl start firewalld
"""
# fapolicyd's sample rules, as on RHEL. The first rules stand in for the package database, which would take the
# emulator many minutes to hash: root's programs and the distribution's directories are trusted.
FAPOLICYD = """
    cd /etc/fapolicyd
    sed -i 's/^trust = .*/trust = file/; s/^nice_val = .*/nice_val = 0/' fapolicyd.conf
    mkdir -p rules.d
    for number in 10 30 40 41 42 70 72 90 95; do cp /usr/share/fapolicyd/sample-rules/$number-* rules.d; done
    echo 'allow perm=any uid=0 : all' >rules.d/20-packages.rules
    printf 'allow perm=any all : dir=/usr/%s/\\n' bin sbin lib libexec share >>rules.d/20-packages.rules
    fapolicyd-cli --file add /usr/bin/true
    systemctl start fapolicyd
"""
SBD_IN_THE_OTHER_FILE = """
    mkdir -p /etc/sysconfig
    echo SBD_DELAY_START=yes >/etc/sysconfig/sbd
"""
PACEMAKER = f"""
    head -c 128 /dev/urandom | install -m 400 /dev/stdin /etc/corosync/authkey
    printf '%s\\n' 'totem {{' 'version: 2' 'cluster_name: machines' 'token: 5000' '}}' \\
        'quorum {{' 'provider: corosync_votequorum' 'two_node: 1' '}}' 'nodelist {{' \\
        'node {{' 'name: n1' 'nodeid: 1' 'ring0_addr: {layout.address_of(NODE)}' '}}' \\
        'node {{' 'name: n2' 'nodeid: 2' 'ring0_addr: {layout.address_of("n2")}' '}}' '}}' >/etc/corosync/corosync.conf
    install -o hacluster -g haclient -m 600 /dev/stdin /var/lib/pacemaker/cib/cib.xml
    systemctl start pacemaker
"""
CIB = """<cib validate-with="pacemaker-3.9" admin_epoch="0" epoch="1" num_updates="0"><configuration>
<crm_config/><nodes/><resources>
<primitive id="disk" class="stonith" type="fence_sbd"/>
<clone id="food-clone">
  <meta_attributes id="meta"><nvpair id="promotable" name="promotable" value="true"/></meta_attributes>
  <primitive id="food" class="ocf" provider="food" type="food"/>
</clone>
</resources><constraints/></configuration><status/></cib>"""
START_FOOD = "OCF_RESOURCE_INSTANCE=food OCF_RESKEY_CRM_meta_timeout=500000 /usr/lib/ocf/resource.d/food/food start"
FINDINGS = {"fapolicyd", "firewall", "sbd-ignored-file", "sbd-no-start-delay"}


@pytest.fixture
def lab(tmp_path):
    with VmLab(tmp_path, 2, absent=["n2"]) as found:
        yield found


def harden(lab):
    """Replace food's package by a virtual environment, start the protections, and misconfigure sbd."""
    assert "/usr/lib/firewalld/services/food.xml" in lab.sh(NODE, "dpkg --listfiles food")
    checkout = subprocess.check_output(["tar", "-c", "--exclude=__pycache__", *image.PACKAGED], cwd=ROOT)
    subprocess.run(lab.argv(NODE, ["sh", "-c", "mkdir checkout && tar -xC checkout"]), input=checkout, check=True)
    for script in ("dpkg --remove food", VIRTUAL_ENVIRONMENT, FIREWALLD, FAPOLICYD, SBD_IN_THE_OTHER_FILE):
        lab.sh(NODE, script)
    lab.wait_for_journal("Starting to listen for events", 0, NODE)


def trust(lab, command, module):
    """Check that the printed command is what lets the user food import the module."""
    argv = [*AS_FOOD, "/opt/food/bin/python", "-Ic", f"import {module}"]
    assert "Operation not permitted" in lab.run(NODE, argv, check=False, timeout_s=DOCTOR_S).stderr
    lab.sh(NODE, command)
    # fapolicyd reloads its list in the background.
    lab.wait(lambda: not lab.run(NODE, argv, check=False, timeout_s=DOCTOR_S).returncode, what=f"{module}'s import")


def findings(lab):
    done = lab.run(NODE, ["foodctl", "doctor", "--timeout=1", "--output=json"], check=False, timeout_s=DOCTOR_S)
    return {finding["name"]: finding for finding in json.loads(done.stdout)["findings"]}


def reachable_ports(lab):
    connect = f'bash -c "</dev/tcp/{lab.address(NODE)}/$port"'
    return lab.sh(layout.CLIENT, f"for port in {' '.join(PORTS)}; do ! {connect} || echo $port; done").split()


def test_the_printed_remedies_make_a_hardened_node_work(lab):
    """One test for all of them, because each run of the doctor takes a minute here."""
    harden(lab)
    refused = lab.run(NODE, INSTALL, check=False, timeout_s=DOCTOR_S)
    assert refused.returncode == 1 and "while fapolicyd does not trust its files" in refused.stderr, refused.stderr
    assert not lab.sh(NODE, "find /usr/local -name 'food*'")
    trust(lab, refused.stderr.partition("install again: ")[2], "zmq")
    installed = lab.run(NODE, INSTALL, timeout_s=DOCTOR_S).stdout

    lab.sh(NODE, ADD_A_LIBRARY)
    lab.sh(NODE, PACEMAKER, input=CIB)
    lab.wait(lambda: not lab.run(NODE, ["cibadmin", "--query"], check=False).returncode, what="the CIB")
    found = findings(lab)
    assert found.keys() >= FINDINGS, found
    assert f"ports {', '.join(PORTS)} for n2 in the zone public" in found["firewall"]["text"]
    assert all(found[name]["command"] in installed for name in ("firewall", "fapolicyd")), installed
    assert "/uvloop, so food cannot start" in found["fapolicyd"]["text"]
    trust(lab, found["fapolicyd"]["command"], "uvloop")
    for name in ("firewall", "sbd-no-start-delay"):
        lab.sh(NODE, found[name]["command"])
    assert not findings(lab).keys() & FINDINGS

    lab.sh(NODE, START_FOOD)
    assert reachable_ports(lab) == PORTS
    lab.sh(NODE, "firewall-cmd --reload")
    assert reachable_ports(lab) == PORTS
    lab.sh(NODE, "firewall-cmd --remove-port=9999-10001/tcp; firewall-cmd --add-service=food-client")
    assert reachable_ports(lab) == PORTS[2:]
    lab.sh(NODE, "firewall-cmd --add-service=food")
    assert reachable_ports(lab) == PORTS
