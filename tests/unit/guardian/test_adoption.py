"""Tests for refused adoptions (food/guardian/adoption.py). tests/processes/agent adopts real daemons."""

import errno
from unittest import mock

import pytest

from food.guardian.adoption import Adoption
from food.guardian.reconciler import Reconciler
from food.guardian.run_directory import RunDirectory
from food.pacemaker.tools import Instance


@pytest.mark.parametrize(
    ("ticket", "failing"),
    [
        ("no line end", ""),
        ("food\nn2\n", ""),
        ("food\nn1\n", "write_attribute_names"),
        ("food\nn1\n", "mark_adopted"),
    ],
    ids=["a malformed ticket", "another node's name", "a full /run", "a stop in between"],
)
def test_a_refused_adoption_leaves_the_daemon_unmanaged_until_the_next_request(tmp_path, monkeypatch, ticket, failing):
    instance, files = Instance("food", "n1"), RunDirectory(str(tmp_path))
    reconciler = Reconciler(0.0, 1500, instance, external=True)
    adoption = Adoption(instance, files, reconciler, lambda level, text: None)
    (tmp_path / "adopting").write_text(ticket)
    if failing:
        monkeypatch.setattr(files, failing, mock.Mock(side_effect=OSError(errno.EIO, "failed")))
    assert adoption.adopt() and not reconciler.adopted and not files.has("adopted")
    monkeypatch.undo()
    (tmp_path / "adopting").write_text("food\nn1\n")
    assert adoption.adopt() is None and reconciler.adopted
