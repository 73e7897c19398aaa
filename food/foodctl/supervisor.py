"""The path that `foodctl lock` of food 0.5.0 and 0.6.0 imports late, when an upgrade may have replaced the files."""

import signal
from collections.abc import Mapping, Sequence

from food.foodctl.lock import supervisor
from food.foodctl.lock.inheritance import Inheritance


class SupervisedCommand(supervisor.SupervisedCommand):
    """A supervised command with the arguments and methods that food 0.5.0 and 0.6.0 use."""

    def __init__(
        self,
        argv: Sequence[str],
        variables: Mapping[str, str],
        terminate_at_s: float,
        kill_at_s: float,
        grace_s: float | None = None,
    ):
        super().__init__(argv, variables, Inheritance(), terminate_at_s, kill_at_s, grace_s)

    @staticmethod
    def signals_to_catch(grace_s: float | None) -> frozenset[signal.Signals]:
        """Return the signals that foodctl 0.6.0 reports with `on_signal` while the command runs."""
        if grace_s is None:
            return supervisor.STOPPING
        return supervisor.ENDING | {signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH}
