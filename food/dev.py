"""`food dev [DIR]`: run a single node for development, without root, Pacemaker or Corosync.

The daemon is the same as in a cluster. This process stands in for the guardian and the agent: it acknowledges the
daemon's requests, and promotes it as soon as it has a score. There is no replica, so data that this disk loses is lost.
"""

from __future__ import annotations

import argparse
import fcntl
import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path

import zmq

from food.client.endpoints import dev_run_dir
from food.guardian.parameters import BY_NAME, InvalidParameter, Value
from food.guardian.startup.validation import gateway_options
from food.shared.security.encryption_keys import derive
from food.shared.wire.codec import pack, unpack
from food.shared.wire.guardian_packets import Hello, ToDaemon, ToGuardian

NAME, ADDRESS = "dev", "127.0.0.1"
PYTHON = (sys.executable, "-P")  # -P: a secrets.py in the current directory must not replace Python's own
PORTS = 3  # consecutive ports, for log replication, peer requests and clients
PACKET_BYTES_MAX = 64 * 1024
PROMOTE_MS = 10_000
OPTIONS = ("etcd_port", "etcd_hosts", "etcd_progress_s", "metrics_port", "quota_mib", "history_mib")


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog="food dev",
        description="Run a single node for development. Clients of the same user find it automatically.",
        epilog="Example: food dev /tmp/food",
    )
    parser.add_argument(
        "directory", nargs="?", type=Path, default=Path("~/.local/share/food-dev"), help="data directory"
    )
    parser.add_argument(
        "--etcd-local",
        choices=("open", "group"),
        default="open",
        help="who may connect to the etcd port: 'open' allows every local user, 'group' only you, your group and root",
    )
    for name in OPTIONS:
        parser.add_argument(BY_NAME[name].option(), metavar="VALUE", help=BY_NAME[name].help())
    args = parser.parse_args(argv)
    settings = {name: parameter.default for name, parameter in BY_NAME.items()} | {"etcd_local": args.etcd_local}
    try:
        for name in OPTIONS:
            if raw := getattr(args, name):
                settings[name] = BY_NAME[name].check(name, raw)
    except InvalidParameter as error:
        parser.error(str(error))
    etcd_port, metrics_port = int(settings["etcd_port"] or 0), int(settings["metrics_port"] or 0)
    if metrics_port and metrics_port == etcd_port:
        parser.error("--metrics-port and --etcd-port are the same: choose two ports")
    data_dir = args.directory.expanduser().resolve()
    run_dir = Path(dev_run_dir()) / NAME
    try:
        data_dir.mkdir(0o700, parents=True, exist_ok=True)
    except OSError as error:
        return _failed(str(error))
    try:
        run_dir.mkdir(0o700, parents=True, exist_ok=True)
        lock = os.open(run_dir / "daemon.lock", os.O_RDWR | os.O_CREAT, 0o600)
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        (run_dir / "data").unlink(missing_ok=True)
        (run_dir / "data").symlink_to(data_dir)  # tells foodctl which file system a backup must not fill
    except BlockingIOError:
        return _failed(f"another instance is already running: {run_dir}/client.sock")
    except OSError as error:
        return _failed(f"{error}; set XDG_RUNTIME_DIR to a directory of yours")
    if why := _gateway_error(etcd_port, metrics_port):
        return _failed(why)
    ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    _send(ours, {"hello": _hello(data_dir, run_dir, settings)})
    argv = [*PYTHON, "-m", "food.daemon", "--guardian-fd", str(theirs.fileno()), "--lock-fd", str(lock)]
    root = Path(__file__).resolve().parents[1]
    environment = {**os.environ, "PYTHONPATH": str(root), "FOOD_LOG_DIRECTORY": str(data_dir)}
    # In its own session the daemon does not get the terminal's Ctrl-C, so it can be shut down cleanly.
    children = [subprocess.Popen(argv, pass_fds=(theirs.fileno(), lock), env=environment, start_new_session=True)]
    theirs.close()
    gateway = None
    if etcd_port or metrics_port:
        argv = [*PYTHON, "-m", "food.gateway", "--daemons", f"{run_dir}/client.sock", *gateway_options(settings)]
        gateway, write_end = os.pipe()  # the pipe closes when the gateway exits
        children.append(subprocess.Popen(argv, pass_fds=(write_end,), env=environment, start_new_session=True))
        os.close(write_end)
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        reason = serve(ours, gateway, run_dir, f"one node, data in {data_dir}. Try: foodctl put lamp on")
        return _failed(reason or f"the daemon has exited; {data_dir}/{NAME}.log may say why")
    except KeyboardInterrupt:
        return 0
    finally:
        for child in reversed(children):
            child.terminate()
            child.wait()
        for name in ("client.sock", "gateway.sock", "data"):
            (run_dir / name).unlink(missing_ok=True)


def _gateway_error(etcd_port: int, metrics_port: int) -> str:
    for option, port, module in (
        ("--etcd-port", etcd_port, "hpack"),
        ("--metrics-port", metrics_port, "prometheus_client"),
    ):
        if not port:
            continue
        if find_spec(module) is None:
            package = module.replace("_", "-")
            return f"{option} needs the module {module}: run {sys.executable} -m pip install {package}"
        try:
            socket.create_server((ADDRESS, port)).close()
        except OSError as error:
            return f"{option} {port}: {os.strerror(error.errno or 0)}: choose another port"
    return ""


def serve(pipe: socket.socket, gateway: int | None, run_dir: Path, welcome: str) -> str:
    """Act as guardian and agent for the daemon until it or the etcd gateway exits, and return the reason.

    Acknowledge the daemon's requests, promote it once it has a promotion score, and then print `welcome`.
    """
    reason, promoted = "", False
    with zmq.Context() as context, context.socket(zmq.REQ) as agent:
        agent.setsockopt(zmq.LINGER, 0)
        agent.connect(f"ipc://{run_dir}/control.sock")
        poller = zmq.Poller()
        poller.register(pipe, zmq.POLLIN)
        poller.register(agent, zmq.POLLIN)
        if gateway is not None:
            poller.register(gateway, zmq.POLLIN)
        while True:
            ready = dict(poller.poll())
            if gateway in ready:
                return "the etcd gateway has exited, so its ports are not served"
            if agent in ready:
                reply = unpack(agent.recv(), PACKET_BYTES_MAX)
                promoted = reply["rc"] == 0
                print(f"food dev: {welcome if promoted else reply['reason']}", flush=True)
            if pipe.fileno() not in ready:
                continue
            packet = _receive(pipe)
            if packet is None:
                return reason
            reason = packet.get("exiting") or reason
            if "order" in packet:
                _send(pipe, {"done": packet["order"], "error": None})
            if not promoted and (state := packet.get("attributes", {}).get(f"{NAME}-state")):
                print(f"food dev: {state}", flush=True)  # shows what the daemon is waiting for
            if packet.get("score") is not None and not promoted:
                agent.send(pack({"v": 1, "action": "promote", "timeout_ms": PROMOTE_MS}))
                promoted = True  # unless the reply reports a failure


def _send(pipe: socket.socket, packet: ToDaemon) -> None:
    pipe.send(json.dumps(packet).encode())


def _receive(pipe: socket.socket) -> ToGuardian | None:
    try:
        data = pipe.recv(PACKET_BYTES_MAX)
    except ConnectionError:
        return None
    packet: ToGuardian | None = json.loads(data) if data else None
    return packet


def _hello(data_dir: Path, run_dir: Path, parameters: dict[str, Value]) -> Hello:
    """Build the hello packet that configures the daemon, with new random keys that clients get through client.sock."""
    settings = {
        **parameters,
        "id": NAME,
        "port": _free_ports(),
        "address": ADDRESS,
        "run_dir": str(run_dir),
        "data_dir": str(data_dir),
        "dev": True,
    }
    keys = derive(os.urandom(64), NAME, "food dev").packet()
    return {"settings": settings, "node": NAME, "nodes": {NAME: ADDRESS}, "keys": keys, "complaints": []}


def _free_ports() -> int:
    """Find PORTS consecutive free TCP ports on loopback, and return the first."""
    while True:
        with socket.socket() as first:
            first.bind((ADDRESS, 0))
            port: int = first.getsockname()[1]
            try:
                for number in range(port + 1, port + PORTS):
                    with socket.socket() as other:
                        other.bind((ADDRESS, number))
                return port
            except (OSError, OverflowError):
                continue


def _failed(text: str) -> int:
    print(f"food dev: {text}", file=sys.stderr)
    return 1
