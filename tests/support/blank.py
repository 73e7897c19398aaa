"""The recovered state of a new, empty store."""

from food.core.log import Log
from food.core.messages import NO_EPOCH
from food.core.replica_state import Recovered
from food.core.state.machine import State


def blank(member):
    """Return the recovered state of a newly created store."""
    return Recovered(member, 1, NO_EPOCH, Log(), 0, State(), {})
