"""What Pacemaker shows each node of the others: which process runs there, how it ended, and when it was fenced.

It is always true, and always late. Each observer has its own copy of the cluster's state, which receives the facts in
their order, and a fencing history, which lags apart from it, is empty after a start and then learns old events.
"""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import TYPE_CHECKING

from food.core.pair import Look, Process

if TYPE_CHECKING:
    from simulator.node import Node
    from simulator.world import Simulation

LATE_MS = 400  # mostly; a fact takes this long at most until it is written, and until an observer has it
VERY_LATE_MS = 2_500
LONG_AGO = "000000"  # every node was fenced once before its world began
TOOL_MS = 30  # a look runs two tools, one after the other
SLOW_TOOL_MS = 6_000  # at most, which is longer than the core waits for a look


class Picture:
    """One observer's copy of one node's state."""

    def __init__(self) -> None:
        self.process: Process | None = None
        self.stopped = self.off = self.ended = False
        self.absent = True
        self.facts: list[tuple[int, str, Process | None]] = []  # (when they arrive, what, whose), in order
        self.fencings = [(0, LONG_AGO)]  # (when they arrive, when they happened)

    def add(self, now_ms: int, delay_ms: int, what: str, process: Process | None = None) -> None:
        earlier_ms = self.facts[-1][0] if self.facts else 0
        self.facts.append((max(now_ms + delay_ms, earlier_ms), what, process))

    def update(self, now_ms: int) -> None:
        while self.facts and self.facts[0][0] <= now_ms:
            _, what, process = self.facts.pop(0)
            self.ended = what == "ended"
            if self.ended:  # its guardian says so, beside the name of the process
                continue
            if what == "runs":
                self.process, self.stopped, self.off = process, False, False
                self.absent = False
            elif what == "started by hand":  # the last operation that Pacemaker knows of is still a stop
                self.process, self.stopped, self.off = process, True, False
                self.absent = False
            else:  # "left": Pacemaker was stopped in maintenance mode, and food lives
                self.process, self.stopped, self.off = None, what == "stopped", what == "fenced"
                self.absent = what != "left"

    def fenced(self, now_ms: int) -> str:
        return max((when for arrives_ms, when in self.fencings if arrives_ms <= now_ms), default="")


class Cluster:
    def __init__(self, world: Simulation, seed: int) -> None:
        self._world = world
        self._rng = Random(seed)  # its own, so that it changes nothing else in a world
        self._pictures: dict[tuple[str, str], Picture] = {}  # by observer and node
        self.answers = True  # False: whoever uses this class answers the looks itself
        self._fencings = 0
        # By observer: how to answer its look that is under way. A newer look replaces it.
        self._looking: dict[str, Callable[[Look | None], None]] = {}
        self._running: dict[str, Process] = {}  # by node: whose end has not been told yet

    def _others(self, name: str) -> list[Picture]:
        return [self._pictures.setdefault((other, name), Picture()) for other in self._world.names if other != name]

    def _delay_ms(self) -> int:
        late = self._world.chaos and self._rng.random() < 0.1
        return self._rng.randrange(VERY_LATE_MS if late else LATE_MS)

    # --- What happens ---

    def on_start(self, node: Node) -> None:
        self.on_end(node.name, stopped=True)  # Pacemaker stops what is dead before it starts it again
        process = Process(node.disk.member.store, node.disk.starts)
        self._running[node.name] = process
        self._world.after(self._delay_ms(), self._name, node.name, process)
        for other in self._world.names:  # its fencing history is empty, and learns the old events again
            picture = self._pictures.setdefault((node.name, other), Picture())
            picture.fencings = [(self._world.now + self._delay_ms(), when) for _, when in picture.fencings]

    def _name(self, name: str, process: Process) -> None:
        """The guardian has written the process's name into an attribute of its node."""
        if self._running.get(name) != process or not self._world.node(name).up:
            return
        what = "started by hand" if self._world.chaos and self._rng.random() < 0.05 else "runs"
        for picture in self._others(name):
            picture.add(self._world.now, self._delay_ms(), what, process)
        if self._world.chaos and self._rng.random() < 0.1:
            self._world.after(self._rng.randrange(2_000), self._maintain, name, process)

    def stop_pacemaker(self, name: str) -> None:
        self._maintain(name, self._running[name])

    def _maintain(self, name: str, process: Process) -> None:
        """Pacemaker is stopped there for a while, in maintenance mode."""
        if self._running.get(name) != process:
            return
        self._world.count("Pacemaker stopped in maintenance")
        for picture in self._others(name):
            picture.add(self._world.now, self._delay_ms(), "left")
        self._world.after(self._rng.randrange(1_500), self._name, name, process)

    def on_crash(self, name: str) -> None:
        """The process has ended. Pacemaker finds out, and says so."""
        if name in self._running:
            self._world.after(self._delay_ms(), self._end, name, self._running[name])

    def _end(self, name: str, process: Process) -> None:
        if self._running.get(name) == process:
            if self._rng.random() < 0.3:
                for picture in self._others(name):
                    picture.add(self._world.now, self._delay_ms(), "ended")
                self._world.after(self._delay_ms(), self._confirm, name, process)
            else:
                self._confirm(name, process)

    def _confirm(self, name: str, process: Process) -> None:
        if self._running.get(name) == process:
            self.on_end(name, stopped=self._rng.random() < 0.5)

    def on_end(self, name: str, stopped: bool) -> None:
        if self._running.pop(name, None) is None:
            return
        now_ms = self._world.now
        if not stopped:
            self._fencings += 1
        for picture in self._others(name):
            picture.add(now_ms, self._delay_ms(), "stopped" if stopped else "fenced")
            if not stopped:
                picture.fencings.append((now_ms + self._delay_ms(), f"{self._fencings:06}"))

    def settle(self) -> None:
        """Pacemaker runs everywhere again, and knows what it started. Tools that still hang fail."""
        for answer in list(self._looking.values()):
            answer(None)
        for name, process in self._running.items():
            self._name(name, process)

    # --- Looks ---

    def look_if_due(self, observer: Node) -> None:
        if self.answers and (name := observer.running.pair.node_to_look_at(observer.now)):
            self.look(observer, name)

    def look(self, observer: Node, name: str) -> None:
        """Reads the fencing history now, the node's state a little later, and answers later still."""
        picture = self._pictures.setdefault((observer.name, name), Picture())
        incarnation = observer.incarnation

        def read_state(fenced: str) -> None:
            picture.update(self._world.now)
            found = Look(name, picture.process, picture.ended, picture.stopped, picture.off, picture.absent, fenced)
            fails = self._world.chaos and self._rng.random() < 0.1
            self._world.after(self._tool_ms(), answer, None if fails else found)

        def answer(found: Look | None) -> None:
            if self._looking.get(observer.name) is answer and observer.incarnation == incarnation:
                del self._looking[observer.name]
                observer.running.pair.on_look(found, observer.now)
                observer.poke()

        self._looking[observer.name] = answer
        self._world.after(self._tool_ms(), read_state, picture.fenced(self._world.now))

    def _tool_ms(self) -> int:
        if self._world.chaos and self._rng.random() < 0.05:
            self._world.count("slow tool")
            return int(SLOW_TOOL_MS * self._rng.random() ** 3)
        return TOOL_MS
