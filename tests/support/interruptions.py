"""Interrupt a foodctl that runs in the test's process, before or after any of its requests."""

from contextlib import contextmanager
from itertools import count
from unittest.mock import patch

from food.client.client import Client


class Killed(BaseException):
    """The end of foodctl's process, which none of its handlers catches."""


def kill():
    raise Killed


@contextmanager
def at_point(point, action):
    """Run `action` before a client's request number point / 2, or after it if `point` is odd."""
    points, real = count(), Client._run

    def run(self, *args):
        if next(points) == point:
            action()
        result = real(self, *args)
        if next(points) == point:
            action()
        return result

    with patch.object(Client, "_run", run):
        yield
