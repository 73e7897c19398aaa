"""Tests for the doctor's findings about a faked operating system. tests/machines/test_platforms.py uses real ones."""

from __future__ import annotations

import dataclasses
import hashlib
import os
import pwd
import subprocess
from dataclasses import replace
from xml.etree import ElementTree

import pytest

from food.client.errors import Unavailable
from food.foodctl.doctor.checks import run as checks
from food.foodctl.doctor.checks.host import firewall, hardening
from food.install.node import hardening_warnings
from food.pacemaker.cib import Cib
from food.pacemaker.facts import sbd_config
from food.pacemaker.facts.model import Facts, FoodResource, food_resources
from food.shared.host import fapolicyd, firewalld

NOW = 1_800_000_000
CIB = """<cib><configuration><resources>
<primitive id="disk" class="stonith" type="{agent}"/>
<clone id="food-clone"><primitive id="food" class="ocf" provider="food" type="food">{sets}</primitive></clone>
</resources></configuration></cib>"""
SERVICES = {"ssh": "ports: 22/tcp", "food": "ports: 9999-10001/tcp", "both": "includes: both food ssh"}
IPV6_POLICY = """allow-host-ipv6 (active)
  target: CONTINUE
  ingress-zones: ANY
  egress-zones: HOST
  rich rules:
\trule family="ipv6" icmp-type name="redirect" accept
"""


def facts_with(nodes: int = 2, links: int = 1, agent: str = "fence_sbd", rule: str = "", **parameters: str) -> Facts:
    """Return the facts on n1. Node N has the address 10.0.LINK.N. `rule` names a parameter that a rule sets."""
    pairs = "".join(f'<nvpair name="{name}" value="{value}"/>' for name, value in parameters.items())
    sets = f"<instance_attributes>{pairs}</instance_attributes>"
    sets += f'<instance_attributes><rule/><nvpair name="{rule}" value="1"/></instance_attributes>'
    cib = Cib(ElementTree.fromstring(CIB.format(agent=agent, sets=sets)))
    names, keys = [f"n{place + 1}" for place in range(nodes)], {"nodelist.local_node_pos": "0"}
    for place, name in enumerate(names):
        keys[f"nodelist.node.{place}.name"] = name
        keys |= {f"nodelist.node.{place}.ring{link}_addr": f"10.0.{link}.{place + 1}" for link in range(links)}
    return Facts(cib, keys, [FoodResource(food_resources(cib)[0], {}, names)], NOW, "")


def examine_host(facts):
    return checks.examine_host(replace(facts, sbd=sbd_config.read_sbd(facts.cib)))


def summary(facts: Facts) -> str:
    return ", ".join(f"{finding.level} {finding.name}" for finding in examine_host(facts))


def unavailable(*_: str) -> str:
    raise Unavailable("not installed")


@pytest.fixture(autouse=True)
def plain_host(monkeypatch, tmp_path):
    monkeypatch.setattr(firewalld, "RUN_DIRECTORY", str(tmp_path / "firewalld"))
    monkeypatch.setattr(fapolicyd, "PID_FILE", str(tmp_path / "fapolicyd.pid"))
    monkeypatch.setattr(hardening, "AUDIT_LOG", str(tmp_path / "audit.log"))
    monkeypatch.setattr(sbd_config, "run", unavailable)


def test_what_cannot_be_determined_is_no_finding(tmp_path, monkeypatch):
    assert summary(facts_with()) == ""
    (tmp_path / "firewalld").mkdir()
    (tmp_path / "firewall-cmd").write_text("#!/bin/sh\nexit 252\n")  # "not running"
    (tmp_path / "firewall-cmd").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    assert summary(facts_with()) == "" and not [*hardening_warnings("python")]


# firewalld


def zone(name: str, *fields: str) -> str:
    lines = (f"  rich rules: \n\t{field}" if field.startswith("rule") else f"  {field}" for field in fields)
    return "\n".join([name, "  target: default", "  services: ssh", *lines, "", ""])


def run_firewalld(monkeypatch, zones: str, permanent: str = "", policies: str = "", direct: str = "") -> None:
    """Fake firewall-cmd and `ip route get`. Link N is on ethN, and the default zone is public."""
    replies = {
        "--list-all-zones": zone("public") + zones,
        "--permanent --list-all-zones": zone("public") + (permanent or zones),
        "--get-default-zone": "public\n",
        "--list-all-policies": IPV6_POLICY + policies,
        "--direct --get-all-rules": direct,
        **{f"--info-service={name}": f"{name}\n  {field}\n" for name, field in SERVICES.items()},
    }
    monkeypatch.setattr(firewalld, "query", lambda *options: replies[" ".join(options)])
    monkeypatch.setattr(firewall, "run", lambda *argv: f"{argv[-1]} dev eth{argv[-1].split('.')[2]} src 10.0.0.1")


ALL = "--zone=public --add-port=9999-10001/tcp"
TRUSTED = "target: ACCEPT"
FROM = 'rule family="ipv4" source {}address="10.0.{}.0/24" {}'
PORT = 'port port="9999-10001" protocol="tcp" '


@pytest.mark.parametrize(
    ("zones", "options"),
    [
        (zone("trusted", TRUSTED), ALL),
        (zone("trusted (active)", TRUSTED, "interfaces: eth0"), ""),
        (zone("trusted", TRUSTED, "interfaces: eth+"), ""),
        (zone("trusted", TRUSTED, "interfaces: eth1"), ALL),
        (zone("trusted", TRUSTED, "sources: 10.0.0.0/24"), ""),
        (zone("trusted", TRUSTED, "sources: 10.0.0.3 fd00::/8"), ALL),
        (zone("trusted", TRUSTED, "sources: ipset:nodes"), ""),
        (zone("trusted", TRUSTED, "sources: 10.0.0.2", "ingress-priority: 5"), ALL),
        (zone("public", "services: food") + zone("work", "sources: 10.0.0.2"), ALL.replace("public", "work")),
        (zone("public", "services: food") + zone("dmz", "interfaces: eth0"), ALL.replace("public", "dmz")),
        (zone("public (default, active)", "services: food"), ""),
        (zone("public", "services: both"), ""),
        (zone("public", "ports: 9000-10000/tcp 10001/tcp"), ""),
        (zone("public", "ports: 9999-10001/udp"), ALL),
        (zone("public", "ports: 10000/tcp"), "--zone=public --add-port=9999/tcp --add-port=10001/tcp"),
        (zone("public", "protocols: tcp"), ""),
        (zone("public", FROM.format("", 0, "accept")), ""),
        (zone("public", FROM.format("", 0, PORT + "accept")), ""),
        (zone("public", FROM.format("", 0, PORT + "reject")), ALL),
        (zone("public", FROM.format("", 9, PORT + "accept")), ALL),
        (zone("public", FROM.format("NOT ", 9, PORT + "accept")), ""),
        (zone("public", FROM.format("NOT ", 0, PORT + "accept")), ALL),
        (zone("public", FROM.format("", 0, 'service name="food" accept')), ""),
        (zone("public", FROM.format("", 0, 'service name="ssh" accept')), ALL),
        (zone("public", 'rule protocol value="vrrp" accept'), ALL),
    ],
)
def test_the_zone_that_applies_decides(monkeypatch, zones, options):
    run_firewalld(monkeypatch, zones)
    expected = [("danger", f"firewall-cmd {options} && firewall-cmd --permanent {options}")] if options else []
    assert [(finding.level, finding.command) for finding in examine_host(facts_with())] == expected


def test_a_policy_or_a_direct_rule_may_open_the_ports(monkeypatch):
    for heading, egress, expected in (
        ("p (active)", "HOST", ""),
        ("p (active)", "ANY", "danger"),
        ("p", "HOST", "danger"),
    ):
        policy = zone(heading, "services: food", "ingress-zones: public", f"egress-zones: {egress}")
        run_firewalld(monkeypatch, "", policies=policy)
        assert summary(facts_with()).partition(" ")[0] == expected
    run_firewalld(monkeypatch, "", direct="ipv4 filter INPUT 0 -p tcp -j ACCEPT")
    assert summary(facts_with()) == ""


def test_the_clones_own_ports_and_links_are_checked(monkeypatch):
    run_firewalld(monkeypatch, zone("work", "interfaces: eth0", "services: food"))
    assert summary(facts_with()) == "" and summary(facts_with(links=2)) == "warning firewall"
    [finding] = examine_host(facts_with(3, args="--port 7000"))
    assert all(fact in finding.text for fact in ("n1", "7000, 7001, 7002", "n2, n3", "zone work"))
    for undetermined in ({"address": "10.9.0.1"}, {"rule": "address"}, {"rule": "port"}):
        assert summary(facts_with(port="7000", **undetermined)) == ""
    assert summary(facts_with(port="many", etcd_port="2379")) == ""
    for exposed in ({"metrics_port": "2379"}, {"etcd_port": "2379", "etcd_cert": "/node.pem"}):
        [finding] = examine_host(facts_with(**exposed))
        assert (finding.level, finding.name) == ("warning", "firewall-clients") and "=2379/tcp" in finding.command


def test_ports_that_a_reboot_would_close_are_reported(monkeypatch):
    run_firewalld(monkeypatch, zone("work", "interfaces: eth0", "services: food"), permanent=zone("work"))
    [finding] = examine_host(facts_with())
    assert finding.level == "danger" and "reboot" in finding.text and "--zone=work" in finding.command
    run_firewalld(monkeypatch, zone("work", TRUSTED, "interfaces: eth0"), permanent=zone("work", TRUSTED))
    assert summary(facts_with()) == "", "a network manager binds the interface again"


def test_the_installer_warns_only_if_no_zone_in_use_has_the_default_ports(monkeypatch):
    run_firewalld(monkeypatch, zone("trusted", TRUSTED))
    [warning] = hardening_warnings("python")
    assert warning.endswith(ALL)
    run_firewalld(monkeypatch, zone("trusted", TRUSTED, "sources: 10.0.0.0/24"))
    assert not [*hardening_warnings("python")]


# sbd

NO_DELAY, IGNORED = "danger sbd-no-start-delay", "warning sbd-ignored-file"


@pytest.mark.parametrize("used_name", ["default", "sysconfig"])
@pytest.mark.parametrize(
    ("used", "ignored", "expected"),
    [
        ("SBD_DELAY_START=yes\n", None, ""),
        ('SBD_DELAY_START=no\nSBD_DELAY_START="71"\n', "SBD_DELAY_START=71\n", ""),
        ("SBD_DELAY_START=yes\n", "SBD_WATCHDOG_TIMEOUT=9\n", IGNORED),
        ("SBD_DELAY_START=no\n", "SBD_DELAY_START=yes\n", f"{IGNORED}, {NO_DELAY}"),
        ("#SBD_DELAY_START=yes\nSBD_PACEMAKER=yes", None, NO_DELAY),
        ("SBD_DELAY_START=0\n", None, NO_DELAY),
        (None, None, NO_DELAY),
    ],
)
def test_sbds_settings_count_only_in_the_file_of_its_unit(tmp_path, monkeypatch, used_name, used, ignored, expected):
    paths = [tmp_path / "default", tmp_path / "sysconfig"]
    for path in paths:
        if text := used if path.name == used_name else ignored:
            path.write_text(text)
    unit = f"Environment=\nEnvironmentFiles={tmp_path / used_name} (ignore_errors=yes)\n"
    monkeypatch.setattr(sbd_config, "USUAL_FILES", [*map(str, paths)])
    monkeypatch.setattr(sbd_config, "run", lambda *_: unit)
    assert summary(facts_with()) == expected
    assert NO_DELAY not in summary(facts_with(3)) and summary(facts_with(agent="fence_ipmilan")) == ""
    for finding in examine_host(facts_with()):
        subprocess.run(finding.command, shell=True, check=True)
    assert NO_DELAY not in summary(facts_with())


# FIPS mode, fapolicyd and SELinux


def test_fips_mode_is_a_danger(monkeypatch):
    monkeypatch.setattr(hashlib, "blake2b", lambda data: None)  # like RHEL's, it takes neither digest_size nor key
    [finding] = examine_host(facts_with())
    assert (finding.level, finding.name) == ("danger", "fips-mode")


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to set the probe's groups")
@pytest.mark.parametrize(("suffix", "level"), [(".py", "danger"), (".pyc", "warning")])
def test_fapolicyd_is_reported_only_if_it_denies_a_file(tmp_path, monkeypatch, suffix, level):
    (tmp_path / "fapolicyd.pid").touch()
    (tmp_path / "library").mkdir()
    for name in ("__init__.py", "module.pyc"):
        (tmp_path / "library" / name).touch()
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(hardening, "PACKAGES", ("msgpack", "library", "not_installed"))
    facts = facts_with(user=pwd.getpwuid(0).pw_name)
    assert summary(facts) == ""
    deny = f"def open(path, _): raise OSError(1 if '/library/' in path and path.endswith('{suffix}') else 13, '')"
    monkeypatch.setattr(hardening, "PRINT_DENIED_DIRECTORIES", deny + hardening.PRINT_DENIED_DIRECTORIES)
    [finding] = examine_host(facts)
    assert (finding.level, finding.name) == (level, "fapolicyd")
    assert "/library" in finding.text and "/msgpack" not in finding.text
    assert f"{tmp_path}/library; do fapolicyd-cli --file add" in finding.command


@pytest.mark.parametrize(
    ("target", "label", "permissive", "is_reported"),
    [
        ('path="/run/food/food/client.sock"', "cluster_t", 0, True),
        ('name="client.sock" dev="tmpfs" ino=9', "cluster_var_run_t", 0, True),
        ('name="food" dev="tmpfs" ino=8', "cluster_var_run_t", 0, True),
        ('path="/run/food/food/client.sock"', "cluster_t", 1, False),
        ('path="/run/food/other/client.sock"', "cluster_t", 0, False),
        ('name="food" dev="dm-0" ino=7', "user_home_t", 0, False),
    ],
)
def test_recent_selinux_denials_of_the_client_socket_are_reported(tmp_path, target, label, permissive, is_reported):
    (tmp_path / "audit.log").write_text(
        f'type=AVC msg=audit({NOW}.123:45): avc:  denied  {{ write }} for  pid=7 comm="foodctl" {target}'
        f" scontext=system_u:system_r:nrpe_t:s0 tcontext=system_u:object_r:{label}:s0 permissive={permissive}\n"
    )
    found = [finding.line() for finding in examine_host(facts_with())]
    assert len(found) == is_reported and all("foodctl" in line and "nrpe_t" in line for line in found)
    assert summary(dataclasses.replace(facts_with(), now=NOW + hardening.DENIAL_AGE_MAX_S + 1)) == ""
