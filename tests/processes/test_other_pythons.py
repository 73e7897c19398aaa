"""Agent and guardian with a Python build or working directory that differs from Debian's and Pacemaker's."""

import os
import sys
from contextlib import closing

from support.agent_node import AgentNode
from support.paths import AGENT
from support.real_node import RealNode

from food.guardian import locks

WITHOUT_SETSID = f"""
import os, runpy
def refuse(*_, **__):
    raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
os.posix_spawn = refuse
runpy.run_path({str(AGENT)!r}, run_name="__main__")
"""


def test_the_agent_works_on_a_python_whose_posix_spawn_lacks_setsid(tmp_path):
    with closing(AgentNode(tmp_path)) as node:
        node.program = [sys.executable, "-Es", "-c", WITHOUT_SETSID]
        assert node("validate-all", OCF_RESKEY_port="x") == 2 and "port" in node.reason
        assert node("start", FOOD_COMMAND="/nowhere/food") == 5 and "install food on this node" in node.reason
        assert node("start") == 0, node.errors
        guardian = node.pid(locks.GUARDIAN_LOCK)
        assert os.getsid(guardian) == guardian
        assert node("stop") == 0


def test_a_start_by_hand_imports_nothing_from_the_current_directory(tmp_path, monkeypatch):
    (tmp_path / "here").mkdir()
    (tmp_path / "here/msgpack.py").write_text("raise SystemExit('imported from the current directory')")
    monkeypatch.chdir(tmp_path / "here")
    with closing(RealNode(tmp_path)) as node:
        assert node("start") == 0, node.errors
