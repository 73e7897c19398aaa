"""Follows the manual's "Restore after all disks are lost" in the default setup, after a rehearsal (M12)."""

import re

import pytest
from cluster import takeovers
from cluster.operations import DATA, RESOURCE
from lab import witness
from support import handbook
from support.marks import only_long

from food.conditions.catalog import Code
from food.foodctl.interface import NOT_FOUND, OUTCOME_UNKNOWN, REFUSED, USAGE

pytestmark = [pytest.mark.cluster, only_long]

STEPS = handbook.section("guides/backup.md", "Restore after all disks are lost").partition("\n#")[0]
FILES = "/var/log"  # stands in for /root
STRANGER = f"foodctl --timeout 1 --endpoints 127.0.0.1:10001 --key-file {FILES}/shared.key"
# A client without a role, which records its exit codes. The second read is also served without a primary.
KEEP_READING = f"""while [ ! -e {FILES}/enough ]; do
    {STRANGER} get secret; echo $? >>{FILES}/codes; {STRANGER} get --stale secret; echo $? >>{FILES}/codes; sleep 0.3
done >/dev/null 2>&1"""


def token(cluster):
    return int(cluster.operator("foodctl", "lock", "job", "sh", "-c", "echo $FOOD_TOKEN"))


def exit_codes(cluster):
    return {*map(int, cluster.sh("n1", f"cat {FILES}/codes").split())}


def rehearse(cluster):
    """Try to restore into a second clone with production's witness file. It stands in for spare machines."""
    parameters = f"witness={witness.FILE}", "port=10002"
    assert "another cluster" in cluster.foodctl("--id=spare", "setup", "--yes", *parameters, code=REFUSED).err
    cluster.operator("pcs", "resource", "create", "spare", "ocf:food:food", *parameters, "promotable")
    cluster.wait(lambda: "no node has data" in str(cluster.foodctl("--id=spare", "status")), "the spare clone")
    for words in (("restore", f"{FILES}/food.backup"), ("member", "bootstrap", *cluster.hosts)):
        assert "food witness add" in cluster.foodctl("--id=spare", *words, "--yes", node="n1", code=REFUSED).err
    cluster.log(str(cluster.foodctl("--id=spare", "setup", "--yes", "witness=")))  # the way to start without it
    cluster.foodctl("--id=spare", "--timeout=60", "restore", f"{FILES}/food.backup", "--yes", node="n1", code=0)
    cluster.operator("pcs", "resource", "delete", "spare")
    cluster.remove_records("spare")


def test_one_command_restores_a_protected_pair_and_a_rehearsal_does_no_harm(tmp_path):
    with takeovers.cluster_for("pair", tmp_path) as cluster:
        cluster.sh("n1", f"cd {FILES}; foodctl put secret 1; foodctl client-key shared.key; foodctl auth enable")
        cluster.sh("n1", f"foodctl backup {FILES}/food.backup")
        former, former_token = cluster.wait_status("n1"), token(cluster)

        rehearse(cluster)
        takeovers.wait_takeover_ready(cluster)
        cluster.foodctl("check", code=0)
        assert cluster.wait_status("n1")["cluster"] == former["cluster"]

        # Only the secret and the witness file are left.
        cluster.operator("pcs", "resource", "delete", RESOURCE)
        for node in cluster.hosts:
            cluster.sh(node, f"rm -r {DATA}* /etc/food/{RESOURCE}.* /run/food/{RESOURCE}")
        reader = cluster.lab.popen("n1", ["sh", "-c", KEEP_READING])
        assert "no node has data" in cluster.foodctl("setup", "--yes", code=OUTCOME_UNKNOWN).err
        cluster.wait_state("n2", Code.CLUSTER_HAD_DATA)
        (command,) = re.findall(r"n1# foodctl (.*)", STEPS)
        restore = command.replace("/root", FILES).split()
        assert "--yes" in cluster.foodctl(*restore, node="n1", code=REFUSED).err, "it asks first"
        cluster.log(cluster.foodctl(*restore, "--yes", node="n1", code=0).err)
        cluster.wait(lambda: "FOOD OK" in cluster.foodctl("check").out, "a healthy pair")
        cluster.wait(lambda: REFUSED in exit_codes(cluster), "a denied read")
        cluster.sh("n1", f"touch {FILES}/enough")
        assert reader.wait() == 0
        assert not exit_codes(cluster) & {0, NOT_FOUND, USAGE}

        status = cluster.wait_status("n1")
        assert (status["witness"], status["users_on"]) == (former["witness"], True)
        assert token(cluster) > former_token
        cluster.settle()
        takeovers.wait_takeover_ready(cluster)
        _, survivor = takeovers.lose_primary_with_fencing_held(cluster)
        assert cluster.operator("foodctl", "get", "secret", node=survivor) == "1"
