"""`foodctl witness` takes the output of `food witness add`, on a terminal and from a pipe."""

import io
import os
import pty
import select
import stat
import subprocess
import sys
import termios
import textwrap

import pytest
from support.foodctl import Foodctl
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, eventually
from support.witness import ADDRESS, WitnessHost

from food.foodctl.interface import REFUSED, UNAVAILABLE, USAGE
from food.shared.security.witness_file import WitnessFile
from food.shared.security.witness_line import format_line, parse_line

pytestmark = only_long

PORT = 19_468


@pytest.fixture(scope="module")
def host():
    with WitnessHost(PORT) as started:
        yield started


@pytest.fixture
def path(tmp_path):
    return tmp_path / "food/witness"


@pytest.fixture
def pipe_in(path, monkeypatch):
    def run(text, *options, code, encoding="utf-8"):
        def attempt():
            monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(text.encode(encoding))))
            result = Foodctl()("witness", "--to", path, *options)
            return result if code == UNAVAILABLE or result.code != UNAVAILABLE else None  # the machine may be busy

        result = eventually("an answer of the witness", attempt)
        assert result.code == code, result
        return result

    return run


def read_until(screen, ending):
    shown = b""
    while not shown.endswith(ending):
        assert select.select([screen], [], [], HANG_TIMEOUT_S)[0], shown
        shown += os.read(screen, 4096)
    return shown.decode()


@pytest.fixture
def terminal():
    screen, device = pty.openpty()
    yield screen, device
    os.close(screen)
    os.close(device)


def prompt(host, path, terminal):
    screen, device = terminal
    argv = [sys.executable, "-P", "-m", "food.foodctl", "witness", "--to", path]
    process = subprocess.Popen(argv, stdin=device, stdout=device, stderr=device, env=host.environment)
    read_until(screen, b"not shown): ")
    return process


def test_a_wrapped_line_is_pasted_unseen_and_replaces_another_file_only_after_a_question(host, path, terminal):
    screen, device = terminal
    assert host.run("add", "pasted", "--address", ADDRESS, stdout=device).returncode == 0
    (line,) = read_until(screen, b"\n").splitlines()
    path.parent.mkdir()
    path.touch(0o600)
    path.write_text(host.add("former")[0].format())
    settings = termios.tcgetattr(device)
    process = prompt(host, path, terminal)
    os.write(screen, "".join(f"  {part}\r\n" for part in textwrap.wrap(line, 80)).encode())
    shown = read_until(screen, b"[y/N] ")
    os.write(screen, b"y\n")
    assert process.wait(HANG_TIMEOUT_S) == 0
    assert path.read_text() == host.run("add", "pasted", "--address", ADDRESS).stdout
    assert line[-20:-10] not in shown and line[:10] not in shown
    assert termios.tcgetattr(device) == settings


def test_a_mistyped_name_is_reported_as_a_new_cluster(host, terminal):
    screen, device = terminal
    host.add("shop1")
    assert host.run("add", "shop", "--address", ADDRESS, stdout=device, stderr=device).returncode == 0
    assert "shop is a new cluster" in read_until(screen, b"at the prompt.\r\n")


@pytest.mark.parametrize("end", [b"\n", b"\x04"])
def test_the_prompt_refuses_a_truncated_line(host, path, terminal, end):
    process = prompt(host, path, terminal)
    os.write(terminal[0], format_line(*host.add("truncated"))[:-1].encode() + end)
    assert process.wait(HANG_TIMEOUT_S) == USAGE
    assert "incomplete" in read_until(terminal[0], b"same name\r\n") and not path.parent.exists()


def test_standard_input_may_have_the_line_or_the_file(host, path, pipe_in):
    text = host.run("add", "piped", "--address", ADDRESS).stdout
    for form in (text, format_line(WitnessFile.parse(text))):
        for encoding in ("utf-8", "utf-8-sig", "utf-16"):
            pipe_in(form.replace("\n", "\r\n"), code=0, encoding=encoding)
            assert (path.read_text(), stat.S_IMODE(path.stat().st_mode)) == (text, 0o600)
    assert os.listdir(path.parent) == [path.name]


def test_only_a_working_witness_is_written_and_another_one_needs_consent(host, path, pipe_in):
    own, other, removed = host.add("own", "other", "removed")
    host.run("remove", "removed")
    assert [pipe_in(format_line(own), "-w", "json", code=0).json()["changed"] for _ in range(2)] == [True, False]
    pipe_in("", code=USAGE)
    pipe_in(other.format()[:-9], "--yes", code=USAGE)
    pipe_in(format_line(removed), "--yes", code=REFUSED)
    pipe_in(format_line(WitnessFile(own.id, ADDRESS, PORT + 1, own.keys)), code=UNAVAILABLE)
    assert own.id in pipe_in(format_line(other), code=REFUSED).err
    assert path.read_text() == own.format()

    moved = format_line(WitnessFile(own.id, "localhost", PORT, own.keys))
    pipe_in(moved, code=0)
    assert path.read_text() == parse_line(moved).format()
    path.write_text(own.format()[:-9])
    pipe_in(format_line(other), code=REFUSED)
    pipe_in(format_line(other), "--yes", code=0)
    assert path.read_text() == other.format()
