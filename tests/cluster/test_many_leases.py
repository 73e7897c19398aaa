"""A cache's 200,000 leases on the default pair."""

import pytest
from cluster.takeovers import wait_takeover_ready
from lab import packages
from support.many_leases import PREFIX, copy_with_ttl, lease_ids, read_backup, write_backup
from support.marks import only_long
from support.paths import ROOT

pytestmark = [pytest.mark.cluster, only_long]

COUNT, TTL_MS, SHORT_TTL_MS = 200_000, 3_600_000, 5_000
DIRECTORY = "/var/lib/food"  # it is on the node's own disk in the lab
WAIT_S = 300
REVOKE_ALL = """
import asyncio
from food.aio import Client

async def revoke(food, numbers):
    for number in numbers:
        await food.revoke(number)

async def main():
    async with Client() as food:
        numbers = iter(await food.leases())
        await asyncio.gather(*(revoke(food, numbers) for _ in range(100)))

asyncio.run(main())
"""


@pytest.mark.alone  # a node that starves during the restore is dropped from the pair, as a slow one must be
@pytest.mark.timeout(900)
def test_many_leases_survive_a_failover_a_backup_and_a_restore_and_then_expire_together(ready_pair):
    lab, lost = ready_pair.lab, ready_pair.primary()
    (node,) = ready_pair.backups()
    first, saved, short = (f"{DIRECTORY}/leases-{name}" for name in ("first", "saved", "short"))

    def foodctl(*words):
        return ready_pair.foodctl(*words, node=node, code=0, timeout_s=WAIT_S).out

    def revoke_all():
        lab.run(node, ["env", f"PYTHONPATH={ROOT}", packages.PYTHON, "-c", REVOKE_ALL], timeout_s=WAIT_S)

    ready_pair.empty_store()
    write_backup(lab.path(node, first), COUNT, TTL_MS)
    try:
        epoch = ready_pair.epoch(lost)
        foodctl("restore", first)
        assert ready_pair.epoch(lost) == epoch

        wait_takeover_ready(ready_pair)
        lab.kill(lost)
        assert ready_pair.wait_primary_not(lost) == node
        epoch = ready_pair.epoch(node)
        ready_pair.repair()
        assert [*map(int, foodctl("lease", "list").split())] == lease_ids(COUNT)
        foodctl("backup", saved)
        assert read_backup(lab.path(node, saved)) == read_backup(lab.path(node, first))

        revoke_all()
        members = ready_pair.status(node)["self"]["member_list"]
        copy_with_ttl(lab.path(node, saved), lab.path(node, short), SHORT_TTL_MS)
        assert f"{COUNT:,} leases" in foodctl("restore", short)  # all TTLs begin when it ends
        ready_pair.wait(lambda: foodctl("list", PREFIX, "--count") == "0\n", "the expiry of all leases", WAIT_S)
        assert foodctl("lease", "list") == ""
        assert (ready_pair.epoch(node), ready_pair.status(node)["self"]["member_list"]) == (epoch, members)
        assert not ready_pair.failures()
        ready_pair.assert_converged()
    finally:
        revoke_all()
        for path in (first, saved, short):
            lab.path(node, path).unlink(missing_ok=True)
