"""More leases than fit into one reply are restored, listed in both APIs, and saved in both formats."""

from support.daemons import client, serving
from support.gateways import gateway_of
from support.many_leases import lease_ids, read_backup, write_backup
from support.waiting import eventually

from food.core.state.leases import PAGE_LEASES

PORT = 19_385
COUNT, TTL_MS = PAGE_LEASES + 1, 3_600_000


def test_leases_beyond_one_page(tmp_path):
    write_backup(tmp_path / "first", COUNT, TTL_MS)
    ids = lease_ids(COUNT)
    with serving(1, PORT) as cluster, client(cluster) as food, gateway_of(cluster["n1"]) as door:
        cluster.foodctl("restore", tmp_path / "first", code=0)
        assert food.leases() == ids
        eventually("the gateway is healthy", door.ready)
        assert [int(lease["ID"]) for lease in door.ok("lease/leases")["leases"]] == ids
        for lease_id, missing in ((ids[-1], "key"), (ids[-1] - 1, "lease")):
            assert f"{missing} not found" in door.error("kv/put", key=b"absent", ignore_value=True, lease=lease_id)
        cluster.foodctl("backup", tmp_path / "second", code=0)
        assert read_backup(tmp_path / "second") == read_backup(tmp_path / "first")
        saved = cluster.foodctl("backup", "--format", "etcd", tmp_path / "snapshot", code=0)
        assert f"{COUNT:,} leases" in saved.out + saved.err
        assert food.grant(60) in food.leases()
