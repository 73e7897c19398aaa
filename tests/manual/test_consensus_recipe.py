"""Tests for how deploy/recipes/two-nodes-consensus.sh edits the file. tests/cluster runs it with the real Corosync."""

import os
import subprocess

import pytest
from support.paths import ROOT

SCRIPT = ROOT / "deploy/recipes/two-nodes-consensus.sh"
TEMPLATE = "# consensus: 1 {{\ntotem {{\n\tversion: 2\n{}}}\nquorum {{\n}}\n"
CONSENSUS = "    consensus: 600\n"
KNET = "        knet_ping_interval: 200\n        knet_ping_timeout: 1500\n        knet_pong_count: 1\n"
ADDED_LINK = "    interface {{\n        linknumber: {}\n" + KNET + "    }}\n"
OWN_LINK = "\tinterface {{\n\t\tlinknumber: 0\n\t\tknet_link_priority: 5\n{}\t}}\n"
CONF = TEMPLATE.format("")
SHORT = TEMPLATE.format(CONSENSUS + ADDED_LINK.format(0))
WITHOUT_KNET = TEMPLATE.format(CONSENSUS)
OWN_TIMER = TEMPLATE.format(OWN_LINK.format("\t\tknet_pong_count: 5\n"))
RUNS_SHORT = {"consensus": "600", "knet_ping_interval": "200", "knet_pong_count": "1"}
TOOLS = {
    "corosync-cmapctl": """[ -n "$token" ] || exit 1
[ "$1" != -g ] || { value=$(printenv "${2##*.}") && echo "$2 (u32) = $value"; exit; }
for node in $(seq "$nodes"); do for link in $links; do echo "nodelist.node.$node.ring${link}_addr (str) = a"; done; done
""",
    "corosync": '[ "$1 $2" = "-t -c" ] && [ -s "$3" ] && [ -z "$rejected" ]',
}


@pytest.fixture
def run(tmp_path):
    """Return a function that runs the script on a linked file, and returns its exit code and the resulting file."""
    for name, script in TOOLS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    (tmp_path / "etc").mkdir()
    conf, link = tmp_path / "etc/corosync.conf", tmp_path / "link"
    link.symlink_to(conf)

    def run(verb, text, **runtime):
        conf.write_text(text)
        conf.chmod(0o640)
        env = {"PATH": f"{tmp_path}:{os.environ['PATH']}", "COROSYNC_CONF": str(link), "nodes": "2", "links": "0"}
        env |= {"token": "3000", "consensus": "3600", "knet_ping_interval": "750", "knet_ping_timeout": "1500"}
        done = subprocess.run(["sh", SCRIPT, verb], env=env | runtime, capture_output=True, text=True, check=False)
        assert bool(done.returncode) == bool(done.stderr), done.stderr
        assert (os.listdir(conf.parent), conf.stat().st_mode & 0o777, link.is_symlink()) == ([conf.name], 0o640, True)
        return done.returncode, conf.read_text()

    return run


@pytest.mark.parametrize(
    ("before", "after_set", "after_unset", "runtime"),
    [
        (CONF, SHORT, CONF, {}),
        (WITHOUT_KNET, SHORT, CONF, {}),
        (TEMPLATE.format("\tconsensus : 4000\n"), SHORT, CONF, {}),
        (CONF + "totem.consensus: 4000\n", SHORT, CONF, {}),
        (CONF, WITHOUT_KNET, CONF, {"transport": "udpu"}),
        (
            TEMPLATE.format(OWN_LINK.format("")),
            TEMPLATE.format(OWN_LINK.format(KNET) + CONSENSUS + ADDED_LINK.format(2)),
            TEMPLATE.format(OWN_LINK.format("")),
            {"links": "0 2"},
        ),
    ],
)
def test_only_the_recipes_settings_are_changed(run, before, after_set, after_unset, runtime):
    for text in (before, after_set):
        assert run("set", text, **runtime) == (0, after_set)
        assert run("unset", text, **runtime) == (0, after_unset)


@pytest.mark.parametrize(
    ("verb", "text", "runtime", "code"),
    [
        ("set", CONF, {"nodes": "3"}, 1),
        ("set", CONF, {"token": "2999"}, 1),
        ("set", CONF, {"token": ""}, 1),
        ("set", CONF, {"rejected": "yes"}, 1),
        ("set", OWN_TIMER, {}, 1),
        ("set", "totem.version: 2\ntotem.consensus: 4000\n", {}, 1),
        ("unset", SHORT, {"rejected": "yes"}, 1),
        ("unset", OWN_TIMER, {"token": ""}, 0),
        ("verify", SHORT, {}, 1),
        ("verify", SHORT, {"consensus": "600"}, 1),
        ("verify", CONF, RUNS_SHORT, 1),
        ("verify", WITHOUT_KNET, RUNS_SHORT, 1),
        ("verify", SHORT, RUNS_SHORT | {"links": "0 1"}, 1),
        ("verify", SHORT, RUNS_SHORT, 0),
        ("verify-unset", CONF, {"consensus": "600"}, 1),
        ("verify-unset", CONF, RUNS_SHORT | {"consensus": "3600"}, 1),
        ("verify-unset", TEMPLATE.format(ADDED_LINK.format(0)), {}, 1),
        ("verify-unset", WITHOUT_KNET, {}, 1),
        ("verify-unset", CONF, {}, 0),
        ("apply", CONF, {}, 2),
    ],
)
def test_refusals_and_checks_change_nothing(run, verb, text, runtime, code):
    assert run(verb, text, **runtime) == (code, text)
