"""How much readers and committed commands may cost in one turn. The rest waits for the next one.

Otherwise clients could keep a node busy until its watchdog acts, and the next primary again. Cost is `State.work`.
"""

WORK_MAX = 20_000  # for readers: about 50 ms. Committed commands may cause twice as much


class IterationBudget:
    def __init__(self) -> None:
        self.read_bytes = 0  # that readers have got in this turn
        self.budget_exhausted = False  # the last turn had no bytes left for more readers
        self._applied_work = 0  # what commands have cost in this turn
        self._work_before_readers = 0  # what `State.work` would be now if nobody had read in this turn

    def readers_must_wait(self, work: int, bytes_max: int) -> bool:
        return work - self._work_before_readers >= WORK_MAX or self.read_bytes >= bytes_max

    @property
    def left_for_commands(self) -> int:
        return 2 * WORK_MAX - self._applied_work

    def on_applied(self, cost: int) -> None:
        self._applied_work += cost
        self._work_before_readers += cost

    def on_ready(self, work: int) -> None:
        self._work_before_readers = work

    def end(self, bytes_max: int) -> None:
        self.budget_exhausted = self.read_bytes >= bytes_max
        self._applied_work = self.read_bytes = 0
