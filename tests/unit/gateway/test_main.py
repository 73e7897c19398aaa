"""Tests for the start of the gateway's process."""

import resource
import subprocess
import sys

from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

from food.gateway.serve import raise_open_file_limit


def test_a_missing_module_is_named_with_its_package() -> None:
    start = "import runpy, sys; sys.modules['hpack'] = None; runpy.run_module('food.gateway', run_name='__main__')"
    argv = [sys.executable, "-c", start, "--daemons", "client.sock"]
    ended = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False, timeout=HANG_TIMEOUT_S)
    (line,) = ended.stderr.splitlines()
    assert ended.returncode == 5 and "python3-hpack" in line


def test_the_gateway_loads_without_wsproto() -> None:
    """A node may lack it after an upgrade."""
    code = "import sys; sys.modules['wsproto'] = None; import food.gateway.serve, food.gateway.transport.http1 as http1"
    subprocess.run([sys.executable, "-c", f"{code}; assert not http1.HAS_WEBSOCKETS"], cwd=ROOT, check=True)


def test_open_file_limit_is_raised_to_hard_limit() -> None:
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 1024), hard))
        raise_open_file_limit()
        assert resource.getrlimit(resource.RLIMIT_NOFILE)[0] == hard
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))
