"""Tests that log lines reach a readable destination, and that an unwritable log never blocks the process."""

from __future__ import annotations

import os
import re
import socket
from pathlib import Path

import pytest

from agent import ocf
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


def test_a_log_file_that_two_processes_share_keeps_its_newest_lines(monkeypatch, tmp_path):
    monkeypatch.setattr(logger, "LOG_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(logger, "sockets", list)
    monkeypatch.setattr(logger, "FILE_BYTES_MAX", 2_000)
    logs = Logger("food", "daemon"), Logger("food", "guardian")
    for number in range(200):
        logs[number % 2].notice(str(number))
        text = (tmp_path / "food.log").read_text()
        numbers = [int(re.fullmatch(r"\d{4}-\S+ food\S+ .*: (\d+)", line)[1]) for line in text.splitlines()]
        assert numbers == [*range(numbers[0], number + 1)]
        assert len(text) <= 2_000 and (numbers[0] == 0 or len(text) > 900)
    for log in logs:
        os.close(log._file)


def test_the_agent_alone_does_not_fill_the_log_file_either(monkeypatch, tmp_path):
    assert ocf.LOG_BYTES_MAX >= 2 * logger.FILE_BYTES_MAX
    monkeypatch.setenv("FOOD_LOG_DIRECTORY", str(tmp_path))
    monkeypatch.setenv("OCF_RESOURCE_INSTANCE", "food")
    monkeypatch.setattr(ocf, "LOG_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(ocf, "LOG_BYTES_MAX", 500)
    for number in range(50):
        ocf.ocf_log("error", f"start failed: {number}")
    text = (tmp_path / "food.log").read_text()
    assert len(text) < 600 and text[0].isdigit() and text.endswith(" 49\n")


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
