"""Tests that log lines reach a readable destination, and that an unwritable log never blocks the process."""

from __future__ import annotations

import os
import re
import socket
from pathlib import Path

import pytest

from food.shared import logger
from food.shared.logger import Logger


def test_without_a_log_service_lines_go_to_a_file(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(logger, "LOG_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(logger, "sockets", list)
    log = Logger("food", "daemon", "notice")
    log.log("info", "too detailed for this level")
    log.notice("two\nlines \x1b[31m")
    os.close(log._file)
    (line,) = (tmp_path / "food.log").read_text().splitlines()
    assert line.endswith(" notice: food daemon: two lines \\x1b[31m")


def test_seconds_and_milliseconds_come_from_one_reading_of_the_clock(monkeypatch, tmp_path):
    monkeypatch.setattr(logger, "LOG_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(logger, "sockets", list)
    monkeypatch.setattr(logger.time, "time_ns", lambda: 1_000_000_000_001_000_000)
    log = Logger("food", "daemon")
    log.warning("now")
    os.close(log._file)
    assert re.match(r"2001-09-0.T..:..:40\.001 ", (tmp_path / "food.log").read_text())


def test_a_full_socket_drops_lines_instead_of_waiting(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    path = str(tmp_path / "log")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as service:
        service.bind(path)
        monkeypatch.setattr(logger, "SYSLOG_SOCKET", path)
        monkeypatch.setattr(logger, "sockets", lambda: [path])
        log = Logger("food", "guardian")
        log.warning("first")
        for _ in range(10_000):
            log.warning("x" * 1_000)
        assert service.recv(8_192).endswith(b": food guardian: first")
        log._socket.close()
