"""`food witness serve`: run the witness's daemon until it is told to stop."""

from __future__ import annotations

import os
import socket

from food.guardian.processes import notify_systemd_ready_once
from food.guardian.standalone import PYTHON_PATH, StandaloneDaemon, lock_run_dir
from food.shared.files.durable import sync_parent
from food.shared.parameters import BY_NAME, HISTORY_MIB_MIN
from food.shared.security.witness_file import join_address
from food.witness.directory import NAME, Directory

CLIENT_PORT_OFFSET = 2  # from the daemon's parameter `port`


def serve(directory: Directory, address: str | None, port: int) -> None:
    """Serve on `address`, or on all addresses, until SIGTERM or Ctrl-C. Raise OSError or ValueError on failure."""
    directory.path.mkdir(0o700, parents=True, exist_ok=True)
    sync_parent(directory.path)
    try:
        lock = lock_run_dir(directory.run)
    except BlockingIOError:
        raise OSError(f"another witness is already running in {directory.path}") from None
    address = address or ("::" if socket.has_dualstack_ipv6() else "0.0.0.0")
    _check_port(address, port)
    directory.create_secret_if_new()
    keys = directory.daemon_keys()
    directory.data.mkdir(0o700, exist_ok=True)
    sync_parent(directory.data)
    settings = {name: parameter.default for name, parameter in BY_NAME.items()} | {
        "id": NAME,
        "port": port - CLIENT_PORT_OFFSET,
        "address": address,
        "run_dir": str(directory.run),
        "data_dir": str(directory.data),
        "history_mib": HISTORY_MIB_MIN,
        "is_witness": True,
    }

    def on_promoted() -> None:
        _report(f"serving {directory.path} on {join_address(address, port)}")
        notify_systemd_ready_once()

    daemon = StandaloneDaemon(settings, keys, lock, {**os.environ, "PYTHONPATH": PYTHON_PATH})
    try:
        reason = daemon.supervise(_report, on_promoted)
    except KeyboardInterrupt:
        return
    finally:
        daemon.stop()
    raise OSError(reason or f"the daemon has exited with status {daemon.process.returncode}")


def _check_port(address: str, port: int) -> None:
    try:
        socket.create_server((address, port), family=socket.AF_INET6 if ":" in address else socket.AF_INET).close()
    except OSError as error:
        why = os.strerror(error.errno or 0)
        raise OSError(f"cannot listen on {join_address(address, port)}: {why}; check --port and --listen") from None


def _report(text: str) -> None:
    print(f"food witness: {text}", flush=True)
