"""The variables for the `ha_cluster` system role in deploy/recipes keep what `foodctl setup` has configured.

The role itself does not run. Its commands are those of version 1.32.1, in tasks/shell_pcs and tasks/shell_crmsh.
"""

import json
import re
import shlex
import subprocess
from xml.etree import ElementTree

import pytest
from cluster.cib_files import CibFiles
from lab import initial_files, layout
from support.file_cluster import FileCluster, settings
from support.marks import only_long
from support.paths import ROOT
from support.wheel import SYSTEM_PYTHON

from food.foodctl.setup import witness

pytestmark = [pytest.mark.cluster, only_long]

RECIPES = ROOT / "deploy/recipes"
DEVICES = {f"fence-{node}": {"pcmk_host_list": node} for node in ("n1", "n2")}
YAML_TO_JSON = "import json, sys, yaml; json.dump(yaml.safe_load(sys.stdin), sys.stdout)"  # crmsh depends on PyYAML


def role_variables(shell):
    recipes = "".join((RECIPES / f"ha-cluster-{name}.yml").read_text() for name in ("common", shell))
    text = subprocess.check_output([SYSTEM_PYTHON, "-c", YAML_TO_JSON], input=recipes, text=True)
    variables = json.loads(text)
    return json.loads(re.sub(r'"\{\{ (\w+) \}\}"', lambda found: json.dumps(variables[found[1]]), text))


def pairs(sets):
    return [f"{one['name']}={one['value']}" for one in sets[0]["attrs"]] if sets else []


def pcs_commands(variables):
    for one in variables["ha_cluster_resource_primitives"]:
        kind = "stonith" if one["agent"].startswith("stonith:") else "resource"
        create = ["pcs", "--", kind, "create", one["id"], one["agent"].removeprefix("stonith:")]
        yield [*create, *pairs(one["instance_attrs"]), "meta", *pairs(one["meta_attrs"])]
    for one in variables["ha_cluster_resource_clones"]:
        yield ["pcs", "resource", "promotable", one["resource_id"], one["id"]]
    for one in variables["ha_cluster_stonith_levels"]:
        yield ["pcs", "stonith", "level", "add", str(one["level"]), one["target"], *one["resource_ids"]]
    yield ["pcs", "property", "set", *pairs(variables["ha_cluster_cluster_properties"])]


def crmsh_commands(variables):
    configure = ["crm", "configure"]
    for one in variables["ha_cluster_resource_primitives"]:
        words = [one["id"], one["agent"], "params", *pairs(one["instance_attrs"]), "meta", *pairs(one["meta_attrs"])]
        for operation in one.get("operations", ()):
            words += ["op", operation["action"], *pairs([operation])]
        yield [*configure, "primitive", *words]
    for one in variables["ha_cluster_resource_clones"]:
        yield [*configure, "clone", one["id"], one["resource_id"], "meta", *pairs(one["meta_attrs"])]
    levels = variables["ha_cluster_stonith_levels"]
    yield [
        *configure,
        "fencing_topology",
        *(word for one in levels for word in (f"{one['target']}:", *one["resource_ids"])),
    ]
    yield [*configure, "property", *pairs(variables["ha_cluster_cluster_properties"])]


def cib_with_devices(**further):
    root = ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", 2)))
    resources = root.find(".//resources")
    resources.clear()
    for name, values in DEVICES.items():
        device = ElementTree.SubElement(resources, "primitive", {"class": "stonith"}, id=name, type="fence_lab")
        attributes = ElementTree.SubElement(device, "instance_attributes", id=f"{name}-set")
        for key, value in (values | further).items():
            ElementTree.SubElement(attributes, "nvpair", id=f"{name}-{key}", name=key, value=value)
    return root


def levels_of(cluster):
    return sorted((one.get("target"), one.get("index"), one.get("devices")) for one in cluster.cib.levels)


@pytest.mark.parametrize("shell, commands", [("pcs", pcs_commands), ("crmsh", crmsh_commands)])
def test_the_role_keeps_the_takeover_and_the_gate(tmp_path, monkeypatch, shell, commands):
    cluster = FileCluster(tmp_path, monkeypatch)
    cluster.skip_simulations()
    monkeypatch.setattr(witness, "check", lambda *_: "ab")
    monkeypatch.setattr(witness, "check_location", lambda *_: None)
    cluster.load(cib_with_devices())
    cluster.setup("--yes", "witness=/etc/food/witness")
    by_setup, levels = settings(cluster.cib.root), levels_of(cluster)

    cluster.load(cib_with_devices(pcmk_delay_base="n1:1s"))
    script = " && ".join(
        [f"install {ROOT}/deploy/fence_food_gate /usr/sbin", *map(shlex.join, commands(role_variables(shell)))]
    )
    cluster.path.write_text(CibFiles(tmp_path).run(cluster.path.read_text(), script))
    assert levels_of(cluster) == levels
    missing = {name for owner, name, *_ in by_setup - settings(cluster.cib.root) if owner not in ("notify", "reload")}
    assert missing == ({"transition-delay"} if shell == "pcs" else set())
    assert len(cluster.setup("--yes").json()["changes"]) == len(missing)
