"""Watch a key with Debian's python3-websocket: websocket_watcher.py CERTIFICATES KEY URL...

It prints each value, and "created" with the URL for each watch. If a connection ends or goes silent, it resumes at the
next URL.
"""

import json
import sys
import time
from base64 import b64decode, b64encode
from itertools import cycle

import websocket

SILENCE_S = 3  # then it sends a ping, and waits as long again


def responses(connection):
    is_pinged = False
    while True:
        try:
            opcode, data = connection.recv_data(control_frame=True)
        except websocket.WebSocketTimeoutException:
            if is_pinged:
                return
            connection.ping()
            is_pinged = True
            continue
        is_pinged = False
        if opcode == websocket.ABNF.OPCODE_CLOSE:
            return
        if opcode == websocket.ABNF.OPCODE_TEXT and "result" in (response := json.loads(data)):
            yield response["result"]


def main(directory, key, *urls):
    tls = {"ca_certs": f"{directory}/ca.pem", "certfile": f"{directory}/client.pem"}
    tls |= {"keyfile": f"{directory}/client.key", "check_hostname": False}  # the nodes share one certificate
    start = 0
    for url in cycle(urls):
        try:
            connection = websocket.create_connection(f"{url}/v3/watch", SILENCE_S, sslopt=tls)
            request = {"key": b64encode(key.encode()).decode(), "start_revision": start}
            connection.send(json.dumps({"create_request": request}))
            for result in responses(connection):
                assert not result.get("canceled"), result
                if result.get("created"):
                    start = start or int(result["header"]["revision"]) + 1
                    print("created", url, flush=True)
                for event in result.get("events", ()):
                    start = int(event["kv"]["mod_revision"]) + 1
                    print(b64decode(event["kv"]["value"]).decode(), flush=True)
            connection.shutdown()
        except (OSError, websocket.WebSocketException):
            time.sleep(0.2)


if __name__ == "__main__":
    main(*sys.argv[1:])
