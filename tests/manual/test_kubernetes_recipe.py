"""Tests that the Kubernetes recipe's files agree with food and each other. `tests/run --kubernetes` runs the recipe."""

import re

from support.paths import ROOT

from food.foodctl.credentials import CA, CERTIFICATE, KEY
from food.shared.parameters import resolve_parameters

RECIPES = ROOT / "deploy" / "recipes"
KUBEADM = (RECIPES / "kubeadm.yaml").read_text()


def parameters():
    (line,) = re.findall(r"^pcs resource update food (.*)", (RECIPES / "kubernetes.pcs.sh").read_text(), re.M)
    return resolve_parameters({"id": "food", **dict(re.findall(r"(\w+)=(\S+)", line))}, {})


def test_the_api_servers_use_the_files_that_the_guide_makes():
    page = (ROOT / "deploy/handbook/guides/kubernetes.md").read_text()
    (directory,) = {*re.findall(r"--credentials (\S+)", page)}
    assert re.findall(r"File: (\S+)", KUBEADM) == [f"{directory}/{name}" for name in (CA, CERTIFICATE, KEY)]
    assert parameters()["etcd_cert"] == "auto"


def test_loopback_requires_certificate_and_progress_interval_is_set():
    assert (parameters()["etcd_local"], parameters()["etcd_progress_s"]) == ("certificate", 5)


def test_the_probe_sets_its_delay_with_update_both():
    """Pacemaker 2.1.5 ignores --delay beside --update, so one slow response would move the virtual IP."""
    (hook,) = re.findall(r"monitor_hook='(.*)'", (RECIPES / "kubernetes.pcs.sh").read_text())
    assert {"--delay", "--update-both"} <= set(hook.split())


def test_an_api_server_uses_only_its_own_node_and_the_default_timeouts():
    """Requests to a second endpoint would hang for the whole renew deadline after that node has lost power."""
    assert re.findall(r"- (https://.*)", KUBEADM) == [f"https://127.0.0.1:{parameters()['etcd_port']}"]
    assert "leader-elect" not in KUBEADM
