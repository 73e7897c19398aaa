"""Run every pcs command that food prints or documents with this machine's pcs, and allow no deprecation warning.

All commands run inside a lab node, on files where pcs allows that. The lab has no pcsd, sbd or systemd. A command
that needs one of them must fail for that reason alone.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
from collections.abc import Callable, Iterator
from functools import partial
from xml.etree import ElementTree

import pytest
from cluster.operations import Cluster, new_cluster
from lab import layout, packages
from lab.clone import COMMAND_S
from support.marks import only_long
from support.paths import ROOT
from support.pcs_extraction import all_commands, sources
from support.pcs_samples import CIB_FILE, COROSYNC_FILE, SAVED_CIB_FILE, Needs, Sample, to_sample

pytestmark = [pytest.mark.cluster, only_long]

Runner = Callable[[Sample], tuple[int, str]]  # returns a command's exit code and output

EXPECTED_ERRORS = {
    # pcs learns the address of a new node when it authenticates with that node's pcsd.
    Needs.PCSD: r"known to pcs|unable to (connect|communicate|\w+ all nodes|determine whether stopping)"
    r"|0 addresses specified",
    Needs.SYSTEMD: r"not been booted with systemd",
    Needs.SBD: r"while SBD is disabled",
}
SUMMARY_ERROR = "Error: Errors have occurred, therefore pcs is unable to continue"
# The fence agents are not installed, and pcs reads only their metadata.
IPMI_PARAMETERS = "".join(
    f'<parameter name="{name}"><content type="string"/></parameter>' for name in ("method", "missing_as_off")
)
SAMPLE_RESOURCES = """<resources>
  <primitive id="ipmi" class="stonith" type="fence_ipmilan"/>
  <primitive id="food-vip" class="ocf" provider="heartbeat" type="IPaddr2"/>
  <primitive id="kubernetes-ip" class="ocf" provider="heartbeat" type="IPaddr2"/>
  <primitive id="plain" class="ocf" provider="pacemaker" type="Stateful">
    <operations><op id="plain-start" name="start" interval="0s" timeout="20s"/></operations>
  </primitive>
</resources>"""
SAMPLE_OPTIONS = {"no-quorum-policy": "stop", "stop-all-resources": "false", "stonith-watchdog-timeout": "0"}


@pytest.fixture(scope="module")
def pair(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with new_cluster("pcs-commands", 2, tmp_path_factory.mktemp("pcs")) as cluster:
        cluster.create()
        cluster.operator("pcs", "resource", "create", "app", "ocf:pacemaker:Dummy", "--disabled")
        agent = (layout.PACKAGE / "guest" / "fence_lab").read_text()
        agent = agent.replace("<parameters>", f"<parameters>{IPMI_PARAMETERS}")
        cluster.lab.run("n1", ["install", "/dev/stdin", "/usr/sbin/fence_ipmilan"], input=agent)
        yield cluster


@pytest.fixture(scope="module")
def cib(pair: Cluster) -> str:
    """Return the lab's CIB, extended by everything that the sample commands refer to."""
    root = ElementTree.fromstring(pair.lab.run("n1", ["cibadmin", "--query"]).stdout)
    root.find("configuration/resources").extend(ElementTree.fromstring(SAMPLE_RESOURCES))
    for number in (3, 4, 5):
        ElementTree.SubElement(root.find("configuration/nodes"), "node", id=str(number), uname=f"n{number}")
    attributes = ElementTree.SubElement(root.find(".//node[@uname='n1']"), "instance_attributes", id="sample")
    ElementTree.SubElement(attributes, "nvpair", id="sample-fence-s", name="food-fence-s", value="5")
    for name, value in SAMPLE_OPTIONS.items():
        ElementTree.SubElement(root.find(".//cluster_property_set"), "nvpair", id=name, name=name, value=value)
    ban = {"id": "ban", "rsc": "ipmi", "node": "n1", "score": "-INFINITY"}
    ElementTree.SubElement(root.find("configuration/constraints"), "rsc_location", ban)
    alerts = ElementTree.SubElement(root.find("configuration"), "alerts")
    ElementTree.SubElement(alerts, "alert", id="food-alert", path="/usr/lib/food/alert-agent")
    topology = ElementTree.SubElement(root.find("configuration"), "fencing-topology")
    ElementTree.SubElement(topology, "fencing-level", id="level", target="n2", index="1", devices="fencing")
    text = ElementTree.tostring(root, "unicode")
    pair.lab.run("n1", ["tee", SAVED_CIB_FILE], input=text)
    return text


def without_resource(cib: str, name: str) -> str:
    """Return the CIB without a resource, its clone and the status section's contents."""
    root = ElementTree.fromstring(cib)
    resources = root.find("configuration/resources")
    resources[:] = [top for top in resources if all(one.get("id") != name for one in top.iter("primitive"))]
    root.find("status").clear()
    return ElementTree.tostring(root, "unicode")


def samples(*needs: Needs) -> dict[Sample, list[str]]:
    """Return the distinct commands of these classes, in that order, each with the files that contain it."""
    found: dict[Sample, list[str]] = {}
    for words, files in all_commands().items():
        found.setdefault(to_sample(words), []).extend(files)
    chosen = {sample: found[sample] for one in needs for sample in found if sample.needs is one}
    assert chosen
    return chosen


@pytest.fixture
def on_files(pair: Cluster, cib: str) -> Iterator[Runner]:
    """Provide a runner that gives each command a new copy of the CIB or of corosync.conf."""
    argv, pipe = [packages.PYTHON, "-I", str(ROOT / "tests/cluster/preloaded_pcs.py")], subprocess.PIPE
    with pair.lab.popen("n1", argv, env={"TMPDIR": "/run"}, stdin=pipe, stdout=pipe, text=True) as pcs:

        def run(sample: Sample) -> tuple[int, str]:
            if sample.needs is Needs.COROSYNC_CONF:
                pair.lab.run("n1", ["cp", layout.COROSYNC_CONF, COROSYNC_FILE])
                options = "--corosync_conf", COROSYNC_FILE
            else:
                text = without_resource(cib, sample.words[2]) if sample.words[1:2] == ("create",) else cib
                pair.lab.run("n1", ["tee", CIB_FILE], input=text)
                options = "-f", CIB_FILE
            print(json.dumps([*sample.words, *options]), file=pcs.stdin, flush=True)
            code, output = json.loads(pcs.stdout.readline())
            return code, output

        yield run
        pcs.kill()


@pytest.fixture
def on_cluster(pair: Cluster) -> Runner:
    return partial(run_on_cluster, pair)


def run_on_cluster(cluster: Cluster, sample: Sample) -> tuple[int, str]:
    script, stdin = str(sample), ""
    if sample.needs in (Needs.LOST_PEER, Needs.DISPOSABLE_NODE):  # pcs asks for a confirmation only on a terminal
        script, stdin = shlex.join(["script", "--quiet", "--return", "--command", script, "/dev/null"]), "yes\n"
    elif sample.words[:2] == ("host", "auth"):
        stdin = "hacluster\nsample\n"
    done = cluster.lab.run("n1", ["sh", "-c", script], check=False, timeout_s=COMMAND_S, input=stdin)
    return done.returncode, done.stdout + done.stderr


def check(run: Runner, sample: Sample, files: list[str]) -> list[str]:
    """Run a command, and return a report if it does not end as expected or draws a deprecation warning."""
    code, output = run(sample)
    print(f"n1# {sample}: exit code {code}")
    if sample.needs in EXPECTED_ERRORS:
        errors = [line for line in output.splitlines() if "Error: " in line and line != SUMMARY_ERROR]
        is_expected = (
            code == 1 and errors and all(re.search(EXPECTED_ERRORS[sample.needs], one, re.I) for one in errors)
        )
    else:
        is_expected = code == 0
    if is_expected and not re.search(r"warning.*deprecat|deprecation warning", output, re.I):
        return []
    return [f"{sample} ({', '.join(sorted(set(files)))}): exit code {code}\n{output}"]


def test_commands_on_files(on_files: Runner) -> None:
    chosen = samples(Needs.CIB, Needs.COROSYNC_CONF, Needs.SBD)
    reports = [report for sample, files in chosen.items() for report in check(on_files, sample, files)]
    assert not reports, "\n".join(reports)


def test_errors_and_deprecation_warnings_are_reported(pair: Cluster, on_files: Runner, on_cluster: Runner) -> None:
    def reported(needs: Needs, command: str) -> str:
        run = on_files if needs is Needs.CIB else on_cluster
        return "".join(check(run, Sample(needs, tuple(command.split())), []))

    assert "exit code 1" in reported(Needs.CIB, "resource update food no_such_parameter=1")
    assert "exit code 1" in reported(Needs.PCSD, "cluster node add n4 --promoted")
    assert "exit code 0\nDeprecation Warning" in reported(Needs.CIB, "constraint location add one food-clone n1 -5")
    if not pair.lab.run("n1", ["pcs", "--version"]).stdout.startswith("0.11."):
        assert "Deprecation Warning" in reported(Needs.CLUSTER, "resource enable food --wait")
        assert "Deprecation Warning" in reported(Needs.CIB, "constraint location food-clone rule #uname ne n1")


def test_location_rules_given_as_xml_are_valid(pair: Cluster, cib: str) -> None:
    """No syntax of pcs for a rule suits all its versions, so the pages and recipes use cibadmin."""
    texts = (path.read_text(errors="replace") for path in sources() if path.suffix in (".md", ".sh"))
    commands = {one for text in texts for one in re.findall(r"cibadmin --[^'`\n]*'<[^']*<rule [^']*'", text)}
    assert commands
    for command in commands:
        script = f"export CIB_file={CIB_FILE}; cat >$CIB_file; {command}; cibadmin --query --xpath //rsc_location/rule"
        assert "<expression " in pair.lab.run("n1", ["sh", "-ec", script], input=cib).stdout


def test_commands_that_need_services_accept_their_arguments(on_cluster: Runner) -> None:
    chosen = samples(Needs.PCSD, Needs.SYSTEMD)
    reports = [report for sample, files in chosen.items() for report in check(on_cluster, sample, files)]
    assert not reports, "\n".join(reports)


def test_commands_on_a_running_cluster(pair: Cluster, on_cluster: Runner) -> None:
    reports = []
    for sample, files in samples(Needs.CLUSTER, Needs.SETTLED_CLUSTER).items():
        reports += check(on_cluster, sample, files)
        if sample.words[:2] == ("node", "standby"):
            pair.standby("n2", on=False)
        elif sample.words[:2] == ("resource", "debug-stop"):
            pair.operator("crm_resource", "--refresh", "--resource", "food")  # sooner than the next monitor
        if sample.needs is Needs.SETTLED_CLUSTER:
            pair.repair()
    assert not reports, "\n".join(reports)


def test_commands_on_a_node_that_boots_alone(pair: Cluster, on_cluster: Runner) -> None:
    """This test comes last, because it destroys the cluster."""
    lab, reports = pair.lab, []
    for sample, files in samples(Needs.LOST_PEER).items():
        lab.kill(*pair.on())
        lab.start("n1")
        pair.wait(pair.idle, "n1 to become the DC without quorum")
        reports += check(on_cluster, sample, files)
    for sample, files in samples(Needs.DISPOSABLE_NODE).items():
        reports += check(on_cluster, sample, files)
    assert not reports, "\n".join(reports)
