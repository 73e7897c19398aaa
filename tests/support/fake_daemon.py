"""A fake daemon without a store, which sends the guardian and the agent only what the test writes into files.

The guardian starts it because the parameter `daemon` names it. These files are in its run directory:
say      from the test: JSON packets for the guardian, one a line, sent as soon as they are appended
last     from the test: packets to send when it is asked to terminate
replies  from the test: a JSON object with the reply to each action of the agent
loading  from the test: while it is there, the daemon does not come up
heard    for the test: the guardian's packets
asked    for the test: the agent's requests, in hex
"""

import json
import os
import select
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Any, TextIO

HEARTBEAT_S = 0.05


def main() -> None:
    arguments = dict(zip(sys.argv[1::2], sys.argv[2::2], strict=True))
    pipe = socket.socket(fileno=int(arguments["--guardian-fd"]))
    last = Path("/dev/null")

    def on_sigterm(*_: object) -> None:
        for line in last.read_text().splitlines() if last.exists() else []:
            pipe.send(line.encode())
        sys.exit(0)

    signal.signal(signal.SIGTERM, on_sigterm)
    if os.environ.get("FAKE_DAEMON") == "dies":
        sys.exit("the disk is made of cheese")
    hello = pipe.recv(65536)
    if not hello:
        return
    run_dir = Path(json.loads(hello)["hello"]["settings"]["run_dir"])
    last = run_dir / "last"
    while (run_dir / "loading").exists():
        time.sleep(HEARTBEAT_S)
    heard, asked = (run_dir / "heard").open("ab", 0), (run_dir / "asked").open("a", 1)
    heard.write(hello + b"\n")
    control = None
    inputs: list[Any] = [pipe]
    if os.environ.get("FAKE_DAEMON") == "agent":
        import zmq

        control = zmq.Context().socket(zmq.ROUTER)
        control.setsockopt(zmq.LINGER, 0)
        control.bind(f"ipc://{run_dir}/control.sock")
        inputs.append(control.getsockopt(zmq.FD))
    sent_count, beats = 0, 0
    while True:
        beats += 1
        pipe.send(json.dumps({"beat": beats}).encode())
        lines = (run_dir / "say").read_text().split("\n")[:-1] if (run_dir / "say").exists() else []
        for line in lines[sent_count:]:
            pipe.send(line.encode())
        sent_count = len(lines)
        ready, _, _ = select.select(inputs, [], [], HEARTBEAT_S)
        if pipe in ready:
            packet = pipe.recv(65536)
            if not packet:
                return
            heard.write(packet + b"\n")
        if control is not None:
            reply_to_agent(control, asked, run_dir)


def reply_to_agent(control: Any, asked: TextIO, run_dir: Path) -> None:
    import msgpack
    import zmq

    while control.getsockopt(zmq.EVENTS) & zmq.POLLIN:
        route, empty, frame = control.recv_multipart()
        asked.write(frame.hex() + "\n")
        replies = json.loads((run_dir / "replies").read_text()) if (run_dir / "replies").exists() else {}
        action = msgpack.unpackb(frame)["action"]
        reply = replies.get(action, {"v": 1, "rc": 0, "reason": "", "role": "backup"})
        if isinstance(reply, str):
            control.send_multipart([route, empty, bytes.fromhex(reply)])
        elif reply is not None:
            control.send_multipart([route, empty, msgpack.packb(reply)])


main()
