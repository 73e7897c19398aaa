from food.core.log import Log
from food.core.messages import NO_EPOCH
from food.core.replica_state import Recovered
from food.core.state.machine import State


def blank(member):
    """A store that was just created."""
    return Recovered(member, 1, NO_EPOCH, Log(), 0, State(), {})
