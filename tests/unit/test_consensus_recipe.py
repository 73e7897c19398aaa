"""Tests for deploy/recipes/two-nodes-consensus.sh, with a fake corosync-cmapctl."""

import os
import subprocess

import pytest
from support.paths import ROOT

SCRIPT = ROOT / "deploy/recipes/two-nodes-consensus.sh"
CONF = "# consensus: 1\ntotem {\n\tversion: 2\n\tinterface {\n\t\tlinknumber: 0\n\t}\n}\nquorum {\n}\n"
SHORT = CONF.replace("totem {\n", "totem {\n    consensus: 600\n")
CMAPCTL = """#!/bin/sh
[ -n "$token" ] || exit 1
case $* in
*.token) echo "$2 (u32) = $token" ;;
*.consensus) echo "$2 (u32) = $consensus" ;;
*) for n in $(seq "$nodes"); do echo "nodelist.node.$n.name (str) = n$n"; echo "nodelist.node.$n.nodeid = $n"; done
esac
"""


@pytest.fixture
def run(tmp_path):
    """Return a function that runs the script, and returns its exit code, its error output and the resulting file."""
    (tmp_path / "corosync-cmapctl").write_text(CMAPCTL)
    (tmp_path / "corosync-cmapctl").chmod(0o755)
    conf = tmp_path / "corosync.conf"

    def run(verb, text, **runtime):
        conf.write_text(text)
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "COROSYNC_CONF": str(conf)}
        env |= {"token": "3000", "consensus": "3600", "nodes": "2"} | runtime
        done = subprocess.run(["sh", SCRIPT, verb], env=env, capture_output=True, text=True, check=False)
        return done.returncode, done.stderr, conf.read_text()

    return run


@pytest.mark.parametrize(
    "text", [CONF, SHORT, CONF.replace("\tversion", "\tconsensus : 4000\n\tversion"), CONF + "totem.consensus: 4000\n"]
)
def test_only_the_consensus_is_changed(run, text):
    assert run("set", text) == (0, "", SHORT)
    assert run("unset", text) == (0, "", CONF)


@pytest.mark.parametrize(
    ("verb", "text", "runtime", "error"),
    [
        ("set", CONF, {"nodes": "3"}, "lists 3 nodes"),
        ("set", CONF, {"token": "2999"}, "is 2999 ms, below 3000 ms"),
        ("set", CONF, {"token": ""}, "start Corosync"),
        ("set", "totem.version: 2\ntotem.consensus: 4000\n", {}, "has no line 'totem {'"),
        ("verify", CONF, {}, "it is 3600 ms"),
        ("verify", SHORT, {}, "it is 3600 ms"),
        ("verify", CONF, {"consensus": "600"}, "run 'set'"),
        ("verify", SHORT, {"consensus": "600"}, ""),
        ("verify-unset", CONF, {"consensus": "600"}, "it is 600 ms"),
        ("verify-unset", SHORT, {}, "run 'unset'"),
        ("verify-unset", CONF, {}, ""),
        ("apply", CONF, {}, "usage"),
    ],
)
def test_refusals_and_checks_change_nothing(run, verb, text, runtime, error):
    code, said, after = run(verb, text, **runtime)
    assert (bool(code), bool(said), after) == (bool(error), bool(error), text)
    assert error in said
