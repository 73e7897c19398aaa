"""Tests for supervising the gateway (food/guardian/gateway_process.py).

tests/processes/guardian runs a real gateway.
"""

from __future__ import annotations

import errno
import os
import signal

import pytest
from support.waiting import eventually

from food.conditions.catalog import Code, Condition
from food.gateway.reports import LISTENING, NEAR_LIMITS_PREFIX, NOTICE_PREFIX
from food.guardian import gateway_process
from food.guardian.controllers.base import Outbox
from food.guardian.gateway_process import REPEATED_TTL_S, WARNING_TTL_S, GatewayProcess
from food.guardian.processes import Owner
from food.shared.limits import Limit

NO_LOCK = "/nonexistent/gateway.lock"


@pytest.mark.parametrize("call", ["fork", "pipe"])
def test_failed_gateway_start_does_not_crash_the_guardian(monkeypatch: pytest.MonkeyPatch, call: str) -> None:
    """The daemon would die with the guardian."""

    def fail() -> int:
        tries.append(1)
        raise OSError(errno.EAGAIN, os.strerror(errno.EAGAIN))

    tries: list[int] = []
    monkeypatch.setattr(os, call, fail)
    gateway = GatewayProcess(Owner("food", None, None), Outbox(), lambda level, text: None, NO_LOCK)
    for now in (1.0, 1.1):
        gateway.reconcile(["gateway"], now)
    assert len(tries) == 1, "not at once again"
    assert gateway.condition == Code.GATEWAY_DOWN(cause="Resource temporarily unavailable")
    gateway.reconcile(["gateway"], 2.0)
    assert len(tries) == 2


def test_gateway_warning_is_shown_while_it_is_repeated() -> None:
    logged: list[str] = []
    gateway = GatewayProcess(Owner("food", None, None), Outbox(), lambda level, text: logged.append(text), NO_LOCK)
    command = ["/bin/sh", "-c", "printf 'trouble: no key\\ntrouble: no key\\n' >&2; exec sleep 3600"]
    gateway.reconcile(command, 1.0)
    try:
        eventually("it complains", lambda: gateway.reconcile(command, 2.0) or gateway.condition)
        gateway.reconcile(command, 60.0)
        assert gateway.condition == Code.GATEWAY_DEGRADED(detail="no key")
        assert len(logged) == 2 and "no key" in logged[1], "not each time"
        gateway.on_guardian_pause(WARNING_TTL_S)
        gateway.reconcile(command, 3.0 + WARNING_TTL_S)
        assert not gateway.condition
    finally:
        os.kill(gateway.pid, signal.SIGKILL)
        os.waitpid(gateway.pid, 0)


@pytest.mark.parametrize(
    ("lines", "warning"),
    [
        (["expires: {}", "expired: both", "expires: {}"], None),
        (["expires: {}", "expired: both", "expires: {}", "expired: CA"], Code.GATEWAY_CERTIFICATE_EXPIRED(detail="CA")),
        (["trouble: old kernel", "expires: {}"], Code.GATEWAY_DEGRADED(detail="old kernel")),
    ],
    ids=["renewed", "partly renewed", "first load"],
)
def test_renewed_certificates_end_a_warning_that_is_not_repeated(lines: list[str], warning: Condition | None) -> None:
    gateway = GatewayProcess(Owner("food", None, None), Outbox(), lambda level, text: None, NO_LOCK)
    command = ["/bin/sh", "-c", 'printf "%s\\n" "$@" >&2; exec sleep 3600', "-", *lines, NOTICE_PREFIX + LISTENING]
    gateway.reconcile(command, 1.0)
    try:
        eventually("it listens", lambda: gateway.reconcile(command, 2.0) or not gateway.is_starting)
        gateway.reconcile(command, 3.0)
        assert gateway.condition == warning
    finally:
        os.kill(gateway.pid, signal.SIGKILL)
        os.waitpid(gateway.pid, 0)


def test_near_limit_is_shown_while_it_is_repeated_and_is_no_fault_of_the_gateway() -> None:
    gateway = GatewayProcess(Owner("food", None, None), Outbox(), lambda level, text: None, NO_LOCK)
    line = NEAR_LIMITS_PREFIX + '{"ETCD_CONNECTIONS": 1500, "OF_A_NEWER_VERSION": 1}'
    command = ["/bin/sh", "-c", 'echo "$1" >&2; exec sleep 3600', "-", line]
    gateway.reconcile(command, 1.0)
    try:
        eventually("it warns", lambda: gateway.reconcile(command, 2.0) or gateway.warnings)
        assert gateway.warnings == [Limit.ETCD_CONNECTIONS.warning(1500)] and not gateway.condition
        gateway.reconcile(command, 3.0 + REPEATED_TTL_S)
        assert not gateway.warnings
    finally:
        os.kill(gateway.pid, signal.SIGKILL)
        os.waitpid(gateway.pid, 0)


def test_a_gateway_is_starting_until_it_listens_and_does_not_inherit_a_warning() -> None:
    def command(*lines: str) -> list[str]:
        return ["/bin/sh", "-c", 'printf "%s\\n" "$@" >&2; exec sleep 3600', "-", *lines]

    listening = NOTICE_PREFIX + LISTENING
    broken, repaired = command("trouble: no key", listening), command(listening)
    gateway = GatewayProcess(Owner("food", None, None), Outbox(), lambda level, text: None, NO_LOCK)
    for argv, condition, following in (
        (broken, Code.GATEWAY_DEGRADED(detail="no key"), repaired),
        (repaired, None, []),
    ):
        gateway.reconcile(argv, 1.0)
        try:
            assert gateway.is_starting
            eventually("it listens", lambda argv=argv: gateway.reconcile(argv, 2.0) or not gateway.is_starting)
            assert gateway.condition == condition
        finally:
            gateway.reconcile(following, 2.0)
            gateway.on_exit(os.waitpid(gateway.pid, 0)[1], following, 2.0)
    gateway.reconcile([], 3.0)
    assert not gateway.is_starting


def test_settings_that_wait_for_the_predecessor_are_reported() -> None:
    argv = ["/bin/sh", "-c", f"echo '{NOTICE_PREFIX}{LISTENING}' >&2; exec sleep 3600"]
    gateway = GatewayProcess(Owner("food", None, None), Outbox(), lambda level, text: None, NO_LOCK)
    gateway.reconcile(argv, 1.0)
    try:
        eventually("it listens", lambda: gateway.reconcile(argv, 2.0) or not gateway.is_starting)
        assert gateway.problem() is None
        gateway.predecessor_pid = gateway.pid  # any process will do, because none gets a signal
        gateway.reconcile([*argv, "changed"], 2.0)
        assert gateway.problem() == Code.GATEWAY_OUTDATED()
    finally:
        os.kill(gateway.pid, signal.SIGKILL)
        gateway.on_exit(os.waitpid(gateway.pid, 0)[1], [], 2.0)


def test_a_restarted_gateway_is_reported_as_down_until_it_runs_steadily(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gateway_process, "START_S_MAX", 3600.0)
    gateway = GatewayProcess(Owner("food", None, None), Outbox(), lambda level, text: None, NO_LOCK)
    command = ["/bin/sleep", "3600"]

    def kill(now: float) -> None:
        os.kill(gateway.pid, signal.SIGKILL)
        gateway.on_exit(os.waitpid(gateway.pid, 0)[1], command, now)

    gateway.reconcile(command, 1.0)
    kill(1.0)
    gateway.reconcile(command, 2.0)
    try:
        gateway.reconcile(command, 3.0)
        assert gateway.condition and gateway.condition.code is Code.GATEWAY_DOWN
        for _ in range(2):
            gateway.reconcile(command, 3.0 + gateway_process.RECOVERED_AFTER_S)
        assert not gateway.condition
    finally:
        kill(3600.0)
