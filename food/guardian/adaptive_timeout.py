"""Adaptive timeouts for the cluster's CLI tools, after which a tool is killed and retried.

With a fixed timeout, no tool would ever finish on a machine that is slower than that. So the timeout follows the
observed durations. This module does no I/O.
"""

BASE_TIMEOUT_S = 3.0  # the minimum timeout. A tool that runs longer is overdue and no longer blocks other jobs
LIMIT_S_MAX = 120.0  # twice the longest timeout of the agent's actions, unless an operator has raised that
TIMEOUT_FACTOR = 3  # the timeout is this multiple of the recent duration


class AdaptiveTimeout:
    def __init__(self) -> None:
        self._duration_s: dict[str, float] = {}  # recent duration by job kind, even if killed; decays by half per run
        # Recent duration of any successful tool, which predicts the next one. A hanging tool says nothing about the
        # others.
        self._success_s = 0.0
        self._score_s = 0.0  # duration of the last score write; these are rare, so quicker tools must not mask it

    def timeout_s(self, kind: str) -> float:
        return min(max(BASE_TIMEOUT_S, TIMEOUT_FACTOR * self._duration_s.get(kind, 0.0), self.working_s), LIMIT_S_MAX)

    @property
    def working_s(self) -> float:
        """An estimate of how long a CLI tool that does not hang may take, in seconds, from recent successful runs."""
        return min(TIMEOUT_FACTOR * self._success_s, LIMIT_S_MAX)

    @property
    def cleanup_timeout_s(self) -> float:
        """A sufficient timeout for deleting the promotion score and the node attributes."""
        return min(max(self.working_s, TIMEOUT_FACTOR * self._score_s), LIMIT_S_MAX)

    def record_duration(self, kind: str, duration_s: float, *, succeeded: bool) -> None:
        self._duration_s[kind] = max(duration_s, self._duration_s.get(kind, 0.0) / 2)
        if succeeded:
            self._success_s = max(duration_s, self._success_s * 0.8)
        if succeeded and kind in ("set_score", "delete_score"):
            self._score_s = duration_s
