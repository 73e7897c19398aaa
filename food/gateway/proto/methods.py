"""Facts about etcd's API methods that several modules need. Names have the form "KV/Put"."""

from __future__ import annotations

PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}  # by service
WAITING = ("Watch/Watch", "Election/Observe", "Election/Campaign", "Lock/Lock")  # these block until another client acts
KEEP_ALIVE = "Lease/LeaseKeepAlive"
BIDIRECTIONAL = ("Watch/Watch", KEEP_ALIVE)  # the requests are a stream too


def grpc_name(name: str) -> str:
    """Return a method's name with its protobuf package, such as "etcdserverpb.KV/Put"."""
    return f"{PACKAGES.get(name.partition('/')[0], 'etcdserverpb')}.{name}"
