"""Tests for the stand-in for the guardian that `food dev` uses (food/guardian/standalone.py)."""

import json
import socket

import pytest

from food.guardian import standalone
from food.guardian.gateway_process import NEAR_LIMITS_PREFIX, REPEATED_TTL_S
from food.shared.limits import Limit


def test_a_gateways_limit_is_a_warning_while_it_is_repeated_and_other_lines_are_printed(monkeypatch, capsys):
    ours, daemon = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK)
    with ours, daemon:
        warnings, warning = standalone._LimitWarnings(ours), Limit.ETCD_STREAMS.warning(1 << 20)
        monkeypatch.setattr(standalone.time, "monotonic", lambda: 0.0)
        warnings.on_gateway_errors(f'note: hello\n{NEAR_LIMITS_PREFIX}{{"ETCD_STREAMS": {1 << 20}}}\n')
        assert json.loads(daemon.recv(4096)) == {"complaints": [warning.text], "complaint_codes": [str(warning.code)]}
        assert capsys.readouterr().err == "note: hello\n"
        warnings.expire_if_due()
        with pytest.raises(BlockingIOError):
            daemon.recv(4096)
        monkeypatch.setattr(standalone.time, "monotonic", lambda: REPEATED_TTL_S + 1)
        warnings.expire_if_due()
        assert json.loads(daemon.recv(4096))["complaints"] == [] and warnings.poll_timeout_ms is None
