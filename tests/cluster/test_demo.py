"""Tests deploy/demo, which the README shows."""

import json
import subprocess

import pytest
from lab.initial_files import DEFAULT_TOKEN_MS
from support.marks import only_release
from support.paths import ROOT

pytestmark = [pytest.mark.cluster, only_release]


@pytest.mark.parametrize("nodes", [3, 2])
def test_demo_plays_all_events_and_loses_nothing(tmp_path, nodes):
    report, plot = tmp_path / "demo.json", tmp_path / "demo.svg"
    options = ["--name=tests", f"--nodes={nodes}", "--watch=10", f"--report={report}", f"--plot={plot}"]
    subprocess.run([ROOT / "deploy/demo", *options], check=True)
    found = json.loads(report.read_text())
    assert found["acknowledged"] and (found["lost"], found["duplicated"], found["stale_reads"]) == (0, 0, 0)
    (power_off,) = (event for event in found["events"] if event["name"] == "power_off")
    assert power_off["write_gap_ms"] < DEFAULT_TOKEN_MS, "writes have waited for Corosync, so there was no takeover"
    assert "</svg>" in plot.read_text()
