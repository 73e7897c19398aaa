"""Tests for food's behavior on other Python versions and operating systems, all of which are simulated."""

import ast
import os
import subprocess
import sys

import pytest
from support.paths import AGENT, ROOT

from food.foodctl.endpoints import memory_file
from food.install.agent_bundle import bundle

pytestmark = pytest.mark.quick

OLD = "import runpy, sys; sys.version_info = (3, 9, 18); sys.version = '3.9.18 (main)'\n"
# The libraries are loaded before, as they are built for this system.
ELSEWHERE = """
import asyncio, os, select, sys, time, msgpack, zmq
sys.platform = {platform!r}
del os.eventfd, select.epoll, time.CLOCK_BOOTTIME
if sys.platform == "win32":
    del os.getuid, os.geteuid, os.O_NONBLOCK
    sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "syslog"]))

import food.__main__, food.foodctl.__main__
from food import Client, FoodError, Row, aio
for client in (Client, aio.Client):
    for endpoints in (None, ["127.0.0.1:10001"]):
        try:
            client(endpoints)
        except FoodError as error:
            print(error, file=sys.stderr)
sys.argv = ["food", "dev"]
print(food.__main__.main(), food.foodctl.__main__.main())
"""


def run(program):
    return subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize(
    "source",
    [AGENT.read_text(), bundle(AGENT.parent), (ROOT / "food/__init__.py").read_text()],
    ids=["script", "agent", "package"],
)
def test_python_3_6_can_parse_files_with_version_check(source):
    """Python 3.6 is the system Python of RHEL 8 and SLES 15."""
    assert "__future__" not in source
    ast.parse(source, feature_version=(3, 6))


@pytest.mark.parametrize("command", ["-m", "/usr/local/bin/food", "foodctl"])
def test_a_command_on_an_old_python_says_one_sentence(command):
    done = run(f"{OLD}sys.argv = [{command!r}]; import food")
    assert (done.returncode, done.stderr) == (1, f"food needs Python 3.11 or newer, and {sys.executable} is 3.9.18\n")


def test_an_application_on_an_old_python_gets_an_import_error():
    assert "ImportError: food needs Python 3.11 or newer" in run(f"{OLD}from food import Client").stderr


def test_the_agent_on_an_old_python_is_not_installed(tmp_path):
    (tmp_path / "bundled").write_text(bundle(AGENT.parent))
    for path in (AGENT, tmp_path / "bundled"):
        done = run(f"{OLD}runpy.run_path({str(path)!r})")
        assert done.returncode == 5
        assert done.stderr == f"ocf-exit-reason:food needs Python 3.11 or newer, and {sys.executable} is older\n"


@pytest.mark.parametrize("platform", ["darwin", "win32"])
def test_food_imports_on_other_systems_and_reports_that_it_needs_linux(platform):
    done = run(ELSEWHERE.format(platform=platform))
    assert done.stdout == "1 3\n", done.stderr
    assert [f"needs Linux, and this is {platform}: " in line for line in done.stderr.splitlines()] == [True] * 6


def test_foodctl_keeps_a_key_in_memory_on_a_python_without_memfd_create(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    path = memory_file("a key")
    with open(path) as file:
        state = os.fstat(file.fileno())
        assert (file.read(), state.st_mode & 0o777, state.st_nlink) == ("a key", 0o600, 0)
    os.close(int(os.path.basename(path)))
