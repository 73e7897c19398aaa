"""Tests installing nodes with pip alone: a virtual environment outside the checkout, `food install`, and a cluster."""

import shutil
import subprocess
import tarfile
import zipfile

import pytest
from cluster.operations import AGENT, CLONE, DATA, Cluster
from cluster.upgrading import INSTALL_S
from lab import Lab
from support import wheel
from support.marks import only_long, only_release

from food import __version__
from food.install import files

pytestmark = [pytest.mark.cluster, only_long]


def install_write_and_fail_over(lab, venv, *parameters):
    for node in lab.nodes:
        assert lab.run(node, ["test", "-e", AGENT], check=False).returncode == 1
        said = lab.run(node, [f"{venv}/bin/food", "install"], timeout_s=INSTALL_S).stdout
        assert __version__ in said and f"{venv}/bin/python" in said
    cluster = Cluster(lab)
    cluster.create(*parameters)
    cluster.operator("foodctl", "put", "lamp", "on")
    first = cluster.primary()
    assert lab.pids_of(first, f"^{venv}/bin/python.* food.daemon")
    lab.kill(first)
    second = cluster.wait_primary_not(first)
    assert cluster.operator("foodctl", "--timeout", "120", "get", "lamp", node=second) == "on"
    cluster.operator("foodctl", "--timeout", "120", "put", "lamp", "off", node=second)
    return cluster


def assert_any_user_runs_food_dev(lab, venv, home):
    """Run the README's first commands as the user nobody, on the lab's client host."""
    home.mkdir()
    shutil.chown(home, "nobody")
    user = ["setpriv", "--reuid=nobody", "--regid=nogroup", "--clear-groups"]
    env = {"PATH": f"{venv}/bin:/usr/bin", "HOME": str(home), "XDG_RUNTIME_DIR": str(home)}
    with lab.popen_client([*user, "food", "dev"], env=env, stdout=subprocess.PIPE, text=True) as server:
        try:
            assert server.stdout.readline()
            lab.run_client([*user, "foodctl", "put", "lamp", "on"], env=env)
            assert lab.run_client([*user, "foodctl", "get", "lamp"], env=env).stdout == "on"
        finally:
            server.terminate()


@only_release
def test_a_wheel_on_another_python_than_the_systems(readable_path):
    python = wheel.other_python(readable_path)
    if not python:
        pytest.skip("needs micromamba, or FOOD_OTHER_PYTHON=PATH")
    sdist, built, said = wheel.build(readable_path)
    assert "deprecat" not in said.lower(), said
    carried = {
        str(path.relative_to(files.SOURCE)) for pattern in files.PACKAGE_DATA for path in files.SOURCE.glob(pattern)
    }
    with tarfile.open(sdist) as source, zipfile.ZipFile(built) as archive:
        assert {f"food-{__version__}/{name}" for name in carried} <= {*source.getnames()}
        assert {f"food/install/{name}" for name in carried} <= {*archive.namelist()}
    venv = wheel.environment(python, readable_path / "venv", f"{built}[etcd]")
    print(wheel.run(venv / "bin/python", "--version"))
    with Lab("pip-wheel", 3, token_ms=3000) as lab:
        cluster = install_write_and_fail_over(lab, venv, "etcd_port=2379")
        assert cluster.operator("etcdctl", "get", "--print-value-only", "lamp") == "off\n"


def test_a_git_url_then_an_upgrade_in_place_and_the_removal(readable_path):
    source = readable_path / "source"
    venv = wheel.environment(wheel.SYSTEM_PYTHON, readable_path / "venv", wheel.git_url(source))
    with Lab("pip-git", 3, token_ms=3000) as lab:
        assert_any_user_runs_food_dev(lab, venv, readable_path / "home")
        cluster = install_write_and_fail_over(lab, venv)
        node, first = cluster.primary(), source / "food/__init__.py"
        first.write_text(first.read_text().replace(f'"{__version__}"', '"99.0"'))
        wheel.run(venv / "bin/pip", "install", "--upgrade", source)
        shutil.rmtree(source)
        assert cluster.operator("food", "--version", node=node) == f"food {__version__}\n"
        said = lab.run(node, ["food", "install"], timeout_s=INSTALL_S).stdout  # by root's PATH, so the installed copy
        assert "99.0" in said
        assert cluster.wait_status(node)["self"]["version"] == __version__

        wheel.run(venv / "bin/pip", "uninstall", "--yes", "food")  # the node must not need pip's food
        refused = lab.run(node, ["food", "install", "--remove"], check=False)
        assert refused.returncode == 1 and "still runs" in refused.stderr
        lab.run(node, ["pcs", "resource", "restart", CLONE, node], timeout_s=INSTALL_S)
        lab.run(node, ["crm_resource", "--wait"], timeout_s=INSTALL_S)  # pcs returns as soon as the start is pending
        assert cluster.wait_status(node)["self"]["version"] == "99.0"
        assert cluster.operator("foodctl", "--timeout", "120", "get", "lamp", node=node) == "off"

        lab.run(node, ["pcs", "resource", "disable", CLONE, "--wait=120"], timeout_s=INSTALL_S)
        assert "/var/lib/food" in cluster.operator("food", "install", "--remove", node=node)
        assert lab.path(node, f"{DATA}/food.db").exists(), "the removal deleted the data"
        assert cluster.operator("find", "/usr/local", "/usr/lib/ocf", "-name", "*food*", node=node) == ""
