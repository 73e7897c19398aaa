"""Status documents of replicas that run without a daemon."""

from food.daemon.status import node_status
from food.shared.wire.schema import to_wire


def report(replica, transport, now_ms):
    """Return the status as a client receives it."""
    return to_wire(node_status(replica, transport, now_ms))
