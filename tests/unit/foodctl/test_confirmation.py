"""Only --yes, or a yes on the terminal, lets a command go on."""

import os
from argparse import Namespace
from contextlib import nullcontext

import pytest

from food.client.errors import Refused
from food.foodctl.interface import confirm


@pytest.mark.parametrize(
    ("typed", "is_yes"), [(b"y\n", True), (b" YES \n", True), (b"\n", False), (b"\xff\n", False), (b"\x04", False)]
)
def test_the_answer_on_a_terminal_decides(monkeypatch, capsys, typed, is_yes):
    keyboard, terminal = os.openpty()
    with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        keys.write(typed)
        with nullcontext() if is_yes else pytest.raises(Refused):
            confirm(Namespace(yes=False), "Restart?")
    assert capsys.readouterr() == ("", "Restart? [y/N] ")


def test_without_a_terminal_only_the_option_confirms(monkeypatch, tmp_path):
    (tmp_path / "script").write_text("yes\n")
    with (tmp_path / "script").open() as stdin:
        monkeypatch.setattr("sys.stdin", stdin)
        confirm(Namespace(yes=True), "Restart?")
        with pytest.raises(Refused, match="--yes"):
            confirm(Namespace(yes=False), "Restart?")
