"""How long a tool may run before it is killed, and tried again.

With a fixed limit, a machine on which the tools are slower than that would never get an answer. So the limit follows
the time that they take.

Pure: the time is passed in.
"""

BASE_TIMEOUT_S = 3.0  # the least limit. A tool that runs for longer is overdue, and holds up no other one
LIMIT_S_MAX = 120.0  # twice the longest timeout of the agent's actions, unless an operator has raised that
TIMES = 3  # as long as it took last


class AdaptiveTimeout:
    def __init__(self) -> None:
        self._took_s: dict[str, float] = {}  # by kind of job, also if it was killed; halves with each quick run
        # Of any tool that has worked: the next one is probably as slow. One that hangs says nothing of the others.
        self._worked_s = 0.0
        self._score_s = 0.0  # of the last write of a score. Its tool runs seldom, so quick ones must not hide its time

    def timeout_s(self, kind: str) -> float:
        return min(max(BASE_TIMEOUT_S, TIMES * self._took_s.get(kind, 0.0), self.working_s), LIMIT_S_MAX)

    @property
    def working_s(self) -> float:
        """What suffices for a tool that works, by those of late."""
        return min(TIMES * self._worked_s, LIMIT_S_MAX)

    @property
    def cleanup_timeout_s(self) -> float:
        """What suffices for the deletion of score and attributes."""
        return min(max(self.working_s, TIMES * self._score_s), LIMIT_S_MAX)

    def record_duration(self, kind: str, took_s: float, *, worked: bool) -> None:
        self._took_s[kind] = max(took_s, self._took_s.get(kind, 0.0) / 2)
        if worked:
            self._worked_s = max(took_s, self._worked_s * 0.8)
        if worked and kind in ("set_score", "delete_score"):
            self._score_s = took_s
