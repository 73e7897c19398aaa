"""The version of etcd that the gateway announces, and what that number promises by etcd's changelog.

3.5.17  a transaction that fails is not applied in part          here
3.5.18  a watch from a compaction's revision gets its deletion   here, and test_service.py where the history ends
3.5.22  a watch from a future revision hears nothing before it   services/watch/test_service.py
3.5.23  a revoked lease is not renewed                           here, and core/state/test_leases.py during the revoke
3.5.24  a watch from a negative revision is cancelled            services/watch/test_service.py
3.5.28  a paused leader answers no read with old data            the simulator
        each call needs a login                                  test_logins.py
        nested transactions need rights, too                     core/state/test_access.py, test_random_users.py
3.5.30  so do a nested put's previous value and its lease        the same
3.6.0   new fields in Status                                     here
        in HashKV, Snapshot and /version                         the tests of those calls
3.6.11  has the fixes of 3.5.30
"""

import pytest
from support.etcd_requests import only, renew_once
from unit.gateway.state_daemons import message, served

from food.gateway.api import unknown_method_error
from food.gateway.backend.identity import VERSION
from food.gateway.proto.errors import UNIMPLEMENTED, EtcdError
from food.gateway.proto.messages import SCHEMAS, encode


def watch(services, **fields):
    return services.watches.watch(only(message("WatchRequest", create_request=message("WatchCreateRequest", **fields))))


@served
async def test_kubeadm_and_the_go_client_accept_the_version(services, state):
    """From 3.7 on, clients could expect RangeStream, which the gateway lacks."""
    assert (await services.identity.describe({}))["version"] == VERSION
    assert (3, 6, 0) <= tuple(map(int, VERSION.split("."))) < (3, 7, 0)


@served
async def test_status_has_the_fields_of_its_version(services, state):
    status = await services.identity.describe({}) | {"dbSizeQuota": 9}
    added = {name: status[name] for name in ("storageVersion", "dbSizeQuota", "downgradeInfo")}
    assert encode(SCHEMAS["StatusResponse"], added) == b"\x5a\x053.6.0" + b"\x60\x09" + b"\x6a\x00"  # fields 11 to 13


def test_a_newer_api_server_is_told_to_list_in_pages():
    assert unknown_method_error("/etcdserverpb.KV/RangeStream").args[0] == UNIMPLEMENTED


@served
async def test_a_transaction_that_fails_changes_nothing(services, state):
    put = message("RequestOp", request_put=message("PutRequest", key=b"a", value=b"1"))
    before = state.state.revision
    for failing in (
        {"request_put": message("PutRequest", key=b"b", lease=7)},
        {"request_range": message("RangeRequest", key=b"a", revision=before + 100)},
    ):
        with pytest.raises(EtcdError):
            await services.kv.txn(message("TxnRequest", success=[put, message("RequestOp", **failing)]))
        assert state.state.revision == before


@served
async def test_a_watch_from_the_revision_of_a_compaction_gets_its_deletion(services, state):
    """Unlike etcd, food also sends the previous values of the very revision up to which a client has compacted."""
    await state.write("put", b"k", b"1")
    deleted = await state.write("del", b"k")
    await services.kv.compact(message("CompactionRequest", revision=deleted))
    stream = watch(services, key=b"k", start_revision=deleted, prev_kv=True)
    assert (await anext(stream))["created"]
    (event,) = (await anext(stream))["events"]
    assert (event["type"], event["kv"]["mod_revision"]) == (1, deleted)
    assert event["prev_kv"]["value"] == b"1"


@served
async def test_a_revoked_lease_is_not_renewed(services, state):
    lease = message("LeaseRequest", ID=(await services.leases.grant(message("LeaseGrantRequest", TTL=60)))["ID"])
    assert (await renew_once(services.leases, lease["ID"]))["TTL"] == 60
    await services.leases.revoke(lease)
    assert (await renew_once(services.leases, lease["ID"]))["TTL"] == 0
