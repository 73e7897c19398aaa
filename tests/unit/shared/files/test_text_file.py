"""Tests for reading small text files: any encoding or line ending, a size limit, and accurate error messages."""

from __future__ import annotations

import os

import pytest
from support.text_encodings import FORMS

from food.shared import unit_options
from food.shared.files.text_file import UnreadableFile, read_bytes, read_text


@pytest.mark.parametrize("form", FORMS)
def test_every_form_gives_the_same_lines(tmp_path, form):
    (tmp_path / "file").write_bytes(FORMS[form]("first ä\nsecond €\n"))
    lines = read_text(str(tmp_path / "file"), 1024).split("\n")
    assert [line.strip() for line in lines if line] == ["first ä", "second €"]


@pytest.mark.parametrize(
    ("data", "words"),
    [
        ("a\nb\n# ä\n".encode("latin-1"), "line 3 .*UTF-8"),
        (b"\xef\xbb\xbfa\n\xe4", "line 2 .*UTF-8"),
        ("a\nb".encode("utf-16")[:-1], "line 2 .*UTF-16"),
        (b"a = 1\0", "binary"),
        (b"x" * 1025, "1 KiB"),
    ],
)
def test_a_refusal_names_the_cause(tmp_path, data, words):
    (tmp_path / "file").write_bytes(data)
    with pytest.raises(UnreadableFile, match=words):
        read_text(str(tmp_path / "file"), 1024)


def test_endless_or_blocking_files_are_refused(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    for path, words in (
        ("/dev/zero", "1 KiB"),
        (tmp_path / "pipe", "a pipe"),
        (tmp_path, "Is a dir"),
    ):
        with pytest.raises(UnreadableFile, match=words):
            read_text(str(path), 1024)
    assert read_text(os.devnull, 1024) == ""


def test_a_file_that_is_read_once_may_be_a_pipe():
    reading, writing = os.pipe()
    os.write(writing, b"x" * 1024)
    os.close(writing)
    assert read_bytes(f"/dev/fd/{reading}", 1024, pipe=True)[0] == b"x" * 1024
    os.close(reading)


# --- /etc/default/food@ID ---


@pytest.fixture
def options(tmp_path, monkeypatch):
    monkeypatch.setattr(unit_options, "PATH", f"{tmp_path}/food@{{}}")

    def read(data):
        (tmp_path / "food@food").write_bytes(data)
        return unit_options.read_options("food", ("port", "data_dir"))

    assert unit_options.read_options("food") == "", "without the file"
    return read


@pytest.mark.parametrize(
    "data",
    [
        b'FOOD_OPTIONS="--port 10002"',
        b'# C:\\\\\nFOOD_OPTIONS="--port 10002"',
        b"FOOD_OPTIONS='--port 10002'\r\n",
        b"  FOOD_OPTIONS = --port 10002  \n",
        b'FOOD_OPTIONS="--port \\\n10002"\n',
        b'FOOD_OPTIONS="\n--port\n10002\n"\n',
        b"FOOD_OPTIONS=--port \\\n10002\n",
        b'FOOD_OPTIONS="--port 1"\nFOOD_OPTIONS="--port 10002"\nexport FOOD_OPTIONS\n',
        b'\xef\xbb\xbf# port=1\n; f\xfcr n1\nPYTHONPATH=/opt\nFOOD_LOG_DIRECTORY=/log\nFOOD_OPTIONS="--port 10002"\n',
    ],
)
def test_the_units_options_are_read_as_systemd_reads_them(options, data):
    assert options(data).split() == ["--port", "10002"]


@pytest.mark.parametrize(
    ("data", "words"),
    [
        (b'# options\n\nexport FOOD_OPTIONS="--port 10002"\n', "line 3 .*export"),
        (b'\xef\xbb\xbfFOOD_OPTIONS="--port 10002"\n', "line 1 .*byte order"),
        ('FOOD_OPTIONS="--port 10002"\n'.encode("utf-16"), "UTF-16"),
        (b'FOOD_OPTIONS="--port 10002" # checked\n', "line 1.*comment"),
        (b'FOOD_OPTIONS="--port 10002"\nOWNER=J\xf6rg\n', "line 2 .*UTF-8"),
        (b'# C:\\\nFOOD_OPTIONS="--port 10002"', "line 2 .*backslash"),
        (b"port=10002\n", 'FOOD_OPTIONS="--port VALUE"'),
        (b"export FOOD_PORT=10002\n", 'FOOD_OPTIONS="--port VALUE"'),
        (b'FOOD_OPTIONS="--port 10002"\n--data-dir /srv\n', 'line 2 .*FOOD_OPTIONS="--data-dir'),
        (b"data_dir: /srv\n", 'FOOD_OPTIONS="--data-dir VALUE"'),
        (b'food_options="--port 10002"\n', 'FOOD_OPTIONS="--NAME VALUE"'),
        (b'FOOD_OPTS="--port 10002"\n', 'FOOD_OPTIONS="--NAME VALUE"'),
        (b"FOOD_OPTIONS --port 10002\n", 'FOOD_OPTIONS="--NAME VALUE"'),
        pytest.param(b"#" * (2**20 + 1), "1 MiB", id="large"),
    ],
)
def test_a_line_that_systemd_would_drop_is_refused(options, data, words):
    with pytest.raises(UnreadableFile, match=words):
        options(data)
