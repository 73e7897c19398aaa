"""Listens on the lab's network and counts how often words appear: wiretap.py FIRST_PORT WORD…

It runs in the client host, which has the bridge, so it sees every packet between two hosts. It prints the line
"listening", and when its standard input ends one line of JSON: {"bytes": those to and from the three ports, "found":
{word: times}}.
"""

import json
import select
import socket
import sys

ETH_P_ALL = 3
HEADER_BYTES = 14  # Ethernet's
TCP = 6
SO_RCVBUFFORCE = 33  # Linux's; it may exceed the system's limit


def main(first_port: int, words: list[str]) -> None:
    seen = bytearray()
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(ETH_P_ALL)) as tap:
        tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 1 << 26)
        print("listening", flush=True)
        # The tap comes first: on a busy machine, the packets that matter may still be queued when the input ends.
        while tap in select.select([tap, sys.stdin], [], [])[0]:
            frame = tap.recv(1 << 17)
            ip = frame[HEADER_BYTES:]
            if frame[12:14] != b"\x08\x00" or ip[9] != TCP:
                continue
            tcp = ip[(ip[0] & 15) * 4 :]
            ports = int.from_bytes(tcp[:2], "big"), int.from_bytes(tcp[2:4], "big")
            if any(first_port <= port < first_port + 3 for port in ports):
                seen += tcp[(tcp[12] >> 4) * 4 :]
    print(json.dumps({"bytes": len(seen), "found": {word: seen.count(word.encode()) for word in words}}))


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2:])
