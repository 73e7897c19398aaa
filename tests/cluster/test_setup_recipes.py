"""`foodctl setup` agrees with the released recipes, and with the commands that its plan shows."""

from xml.etree import ElementTree

import pytest
from cluster import recipes
from cluster.cib_files import CibFiles
from lab import initial_files, layout
from support.file_cluster import FileCluster, settings
from support.marks import only_long

pytestmark = [pytest.mark.cluster, only_long]

# crmsh's recipes leave out these two operations, which Pacemaker does not use with this clone.
UNUSED = {("notify", "", "0", "10"), ("reload", "", "0", "20")}


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = FileCluster(tmp_path, monkeypatch)
    cluster.skip_simulations()
    return cluster


def load_new(cluster, nodes):
    cluster.load(ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", nodes))))
    return cluster.path.read_text()


def ids(root):
    return {one.get("id") for one in root.find(".//clone").iter()}


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("shell", ["pcs", "crmsh"])
def test_the_recipes_give_the_same_apart_from_failover_s(cluster, tmp_path, shell, nodes):
    empty = load_new(cluster, nodes)
    if shell == "pcs":
        lines = recipes.shell("food.pcs.sh") + recipes.shell("two-nodes.pcs.sh") * (nodes == 2)
    else:
        lines = recipes.crmsh("two-nodes.crm" if nodes == 2 else "food.crm", tmp_path)
    script = " && ".join(lines + recipes.shell("transition-delay.sh")).replace("$(crm_node -l", "$(echo 1 n1")
    by_recipes = ElementTree.fromstring(CibFiles(tmp_path).run(empty, script))

    failover_s = ("food", "failover_s", str(cluster.setup("--yes", "takeover_ms=").json()["failover_s"]))
    assert settings(cluster.cib.root) ^ settings(by_recipes) == {failover_s} | (UNUSED if shell == "crmsh" else set())

    cluster.path.write_bytes(ElementTree.tostring(by_recipes))
    (change,) = cluster.setup("--yes").json()["changes"]
    assert settings(cluster.cib.root) ^ settings(by_recipes) == {failover_s} and not change["restarts"]


def test_the_pcs_commands_of_the_plan_give_the_same_settings_and_ids(cluster, tmp_path):
    empty = load_new(cluster, 2)
    commands = [change["command"] for change in cluster.setup("--yes", "etcd_port=2379").json()["changes"]]
    assert sum(command.startswith("pcs ") for command in commands) == len(commands) - 1
    typed = ElementTree.fromstring(CibFiles(tmp_path).run(empty, " && ".join(commands)))
    assert (settings(typed), ids(typed)) == (settings(cluster.cib.root), ids(cluster.cib.root))
