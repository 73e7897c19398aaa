"""Limit the work spent on reads and committed commands in one loop iteration; the rest waits for the next.

Otherwise clients could keep a node busy until its watchdog kills it, and then do the same to the next primary. Cost
is measured in units of `State.work`.
"""

WORK_MAX = 20_000  # for readers: about 50 ms. Committed commands may cause twice as much


class IterationBudget:
    def __init__(self) -> None:
        self.read_bytes = 0  # returned to readers in this iteration
        self.budget_exhausted = False  # the last iteration used up its bytes for readers
        self._applied_work = 0  # the cost of the commands applied in this iteration
        self._work_before_readers = 0  # what `State.work` would be without this iteration's reads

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
