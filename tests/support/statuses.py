"""Status documents of replicas that run without a daemon."""

from food.daemon.health.food_state import NodeHealth
from food.daemon.health.status import node_status
from food.shared.wire.schema import to_wire


def health_of(replica):
    """Return the NodeHealth that fills in the replica's poll replies, and create it if there is none."""
    return getattr(replica.add_health, "__self__", None) or NodeHealth(replica)


def report(replica, transport, now_ms):
    """Return the status as a client receives it."""
    return to_wire(node_status(replica, health_of(replica), transport, now_ms))
