"""Read the witness's record in the fence gate's own process, while no daemon answers (protocol.md, O10)."""

from __future__ import annotations

import select
import threading
import time
from collections.abc import Callable
from typing import Any

import zmq

from food.shared.security.witness_file import WitnessFile, read_witness_file
from food.shared.wire.witness import WitnessCall, WitnessReply
from food.shared.witness_addresses import read_saved_addresses, saved_addresses_path
from food.shared.witness_link import WitnessLink

CALL_INTERVAL_MS = 500
LOAD_RETRY_S = 1.0


class WitnessReader:
    """Calls to the witness that a file names. It never writes the record, and no method waits for a disk or DNS."""

    def __init__(self, context: zmq.Context[Any], path: str, data_dir: str, elapsed_ms: Callable[[], int]):
        self._context = context
        self._elapsed_ms = elapsed_ms
        self._loaded: tuple[WitnessFile, list[str]] | None = None  # with the host's addresses; set by the thread
        self._link: WitnessLink | None = None
        self._linked_addresses: list[str] = []
        self._call_count = 0
        self._called_ms = -CALL_INTERVAL_MS
        threading.Thread(target=self._load, args=(path, data_dir), daemon=True).start()

    def _load(self, path: str, data_dir: str) -> None:
        """Read the file, and resolve its host. Until that works, use the addresses that the guardian has saved."""
        while True:
            try:
                file = read_witness_file(path, may_be_ambiguous=True)
                if saved := read_saved_addresses(saved_addresses_path(data_dir), file.host):
                    self._loaded = file, saved
                self._loaded = file, file.resolve()
                return
            except (OSError, ValueError):  # to the gate, this is a witness that does not answer
                time.sleep(LOAD_RETRY_S)

    def poll(self, wait_s: float) -> tuple[WitnessReply, int] | None:
        """Start a call if one is due, and wait for up to `wait_s`. Return any call's result, and when it began."""
        if self._loaded is None:
            return None
        file, addresses = self._loaded
        if addresses != self._linked_addresses:
            self.disconnect()
            self._linked_addresses = addresses
        link = self._link = self._link or WitnessLink(self._context, file, addresses)
        reply = None
        if link.deadline_ms is None and self._elapsed_ms() - self._called_ms >= CALL_INTERVAL_MS:
            self._call_count += 1
            self._called_ms = self._elapsed_ms()
            reply = link.start(WitnessCall(self._call_count, file.id), self._called_ms)
        deadline = time.monotonic() + wait_s
        while reply is None and (left_s := deadline - time.monotonic()) > 0:
            select.select([link], [], [], left_s)
            reply = link.receive(self._elapsed_ms())
        return None if reply is None else (reply, self._called_ms)

    def disconnect(self) -> None:
        """Close the connection, and discard the call in progress. The next `poll` connects again."""
        if self._link:
            self._link.close()
            self._link = None
