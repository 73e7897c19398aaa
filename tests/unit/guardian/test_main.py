"""Tests for the switches of the guardian's command line that start nothing."""

import runpy
import sys

import pytest

from food import __version__


@pytest.mark.filterwarnings("ignore:.*found in sys.modules:RuntimeWarning")
@pytest.mark.parametrize(("switch", "shown"), [("--version", __version__), ("--help", "--watchdog-ms")])
def test_the_module_prints_its_version_and_its_options(switch, shown, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["food", switch])
    with pytest.raises(SystemExit) as exited:
        runpy.run_module("food.guardian", run_name="__main__")
    assert exited.value.code == 0 and shown in capsys.readouterr().out
