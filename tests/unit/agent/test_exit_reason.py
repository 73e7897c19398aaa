"""Tests that an exit reason keeps its remedy within Pacemaker's limit (agent/exit_reason.py).

support/agent_node.py also checks the length of every exit reason that a test provokes.
"""

import errno
import random
import sqlite3
from pathlib import Path

import pytest
from support.long import SEED, size

from agent import command_line
from agent.exit_reason import (
    NOT_RESTARTED,
    NOT_RUNNING,
    NOT_STARTED,
    fit_exit_reason,
    ocf_exit_reason,
    without_afterthought,
)
from food.daemon.net.transport import _bind_error
from food.daemon.storage import errors
from food.guardian.startup import preflight, store_location
from food.guardian.startup.last_good import write_json
from food.shared import parameters

LIMIT_BYTES = 128
INTRODUCTIONS = ("", NOT_STARTED, NOT_RUNNING + NOT_RESTARTED + NOT_STARTED)


def assert_shown(text, remedy):
    assert remedy in text
    for introduction in INTRODUCTIONS:
        shown = fit_exit_reason(introduction + text)
        assert len(shown.encode()) <= LIMIT_BYTES and remedy in shown, shown


@pytest.mark.parametrize("address", ["10.0.0.1", "2001:db8:1234:5678:9abc:def0:1234:5678"])
@pytest.mark.parametrize("number", [errno.EADDRINUSE, errno.EADDRNOTAVAIL, errno.EACCES])
def test_a_port_that_cannot_be_used(address, number):
    text = _bind_error(address, 10000, OSError(number, ""))
    assert_shown(text, text.replace("; ", ": ").rpartition(": ")[2])


@pytest.mark.parametrize("directory", ["/var/lib/food/food", "/srv" + "/deep" * 30])
@pytest.mark.parametrize("name", errors.REMEDIES)
def test_every_storage_error(name, directory):
    error = sqlite3.OperationalError("unable to open database file")
    error.sqlite_errorname = name
    remedy = errors.REMEDIES[name].partition("; else ")[0].partition(" (df")[0].rpartition("daemon: ")[2]
    assert_shown(f"saving failed: {errors.describe(Path(directory, 'food.db'), error)}", remedy)


@pytest.mark.parametrize("name", parameters.BY_NAME)
def test_every_parameter_with_a_long_invalid_value(name):
    with pytest.raises(parameters.InvalidParameter) as caught:
        parameters.BY_NAME[name].check(name, "-wrong /value " * 30)
    assert_shown(str(caught.value), str(caught.value).rpartition("': must")[2])


@pytest.mark.parametrize("name", ["port", "etcd_progress_s", "args"])
def test_a_parameter_that_belongs_in_the_unit(name, monkeypatch):
    monkeypatch.setenv("OCF_RESOURCE_INSTANCE", "food")
    monkeypatch.setenv(f"OCF_RESKEY_{name}", "1")
    assert_shown(command_line.misplaced_parameter_error(), 'VALUE" in /etc/default/food@food')


def test_missing_libraries(monkeypatch):
    monkeypatch.setattr(preflight, "NEEDED_MODULES", ("no_zmq", "no_msgpack"))
    monkeypatch.setattr(preflight.sys, "executable", "/opt/somewhere/else/bin/python3.12")
    with pytest.raises(preflight.StartRefused) as caught:
        preflight.check_installed()
    assert_shown(str(caught.value), "switch back; otherwise install what is missing")


@pytest.mark.parametrize(
    ("mount", "remedy"), [("/mnt" + "/late" * 20, "mount it"), ("/d", "mount it"), ("/", "move the files")]
)
def test_abandoning_the_store_is_never_the_only_remedy_shown_and_has_a_warning(mount, remedy, tmp_path):
    (tmp_path / "food.db").touch()
    write_json(str(tmp_path / "record"), {"data_dir": str(tmp_path), "mount": mount})
    with pytest.raises(parameters.InvalidParameter) as caught:
        store_location.check_location(str(tmp_path / "record"), str(tmp_path / "another"))
    assert_shown(str(caught.value), remedy)
    assert "lose" in str(caught.value).partition(f"remove {tmp_path}/record")[0]
    assert "remove" not in fit_exit_reason(str(caught.value))


def test_any_text_fits_and_keeps_its_remedy():
    rng = random.Random(SEED)
    for _ in range(size(300, 2000, 2000)):
        words = ["".join(rng.choices("ab/.", k=rng.choice((1, 5, 20, 200)))) for _ in range(rng.randrange(1, 30))]
        remedy = " ".join(["fix"] * rng.randrange(1, 20))
        text = f"{' '.join(words)}: {remedy}{rng.choice(('', ' (a (nested) detail)', '. Or, give up'))}"
        assert_shown(text, remedy)
        assert len(text.encode()) > LIMIT_BYTES or fit_exit_reason(text) == text


def test_an_unmatched_parenthesis_does_not_cost_the_remedy():
    assert without_afterthought("a) is wrong: fix b)") == "a) is wrong: fix b)"


def test_the_whole_text_precedes_a_shortened_reason(capsys):
    ocf_exit_reason("word " * 50 + "\udcff")
    whole, shown = capsys.readouterr().err.splitlines()
    assert whole.count("word") == 50 and len(shown.removeprefix("ocf-exit-reason:").encode()) <= LIMIT_BYTES
