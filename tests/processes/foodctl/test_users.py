"""foodctl's users and roles on real daemons: through a failover, a restart, a snapshot, a backup and a restore."""

import io
import json
import os
import re
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest
from support import handbook
from support.credentials import foodctl_on
from support.daemons import report, serving, wait_for_same_state
from support.foodctl import Foodctl
from support.marks import only_long
from support.waiting import HANG_TIMEOUT_S, eventually

from food import Client, PermissionDenied
from food.foodctl import users
from food.shared.security import passwords

PORT = 21_710
FORGETFUL = """
import food.core.raft.replica_state, food.daemon.__main__
food.core.raft.replica_state.KEEP_BYTES, food.core.raft.replica_state.FLUSH_MS = 0, 100
food.daemon.__main__.main()
"""


class Root:
    """Runs foodctl as root on a node."""

    def __init__(self, cluster, node, monkeypatch):
        self.cluster, self.node = cluster, node
        os.environ.pop("FOOD_KEY_FILE", None)  # the cluster set this, and restores the previous value
        monkeypatch.setattr(users, "local_socket", lambda _: self.socket)
        monkeypatch.setattr("food.client.target.local_socket", lambda _: self.cluster[self.node].socket_path)

    @property
    def socket(self):
        return f"ipc://{self.cluster[self.node].socket_path}"

    def __call__(self, line, code=0):
        """Return all that foodctl prints. If `code` is None, return whether it succeeds."""
        done = Foodctl()(*line.split(), code=code)
        return (done.out + done.err).strip() if code is not None else done.code == 0

    def table(self):
        with Client([self.socket], HANG_TIMEOUT_S) as client:
            return client.users(stale=True)


def test_the_handbooks_steps_work_as_printed(monkeypatch, tmp_path):
    page = handbook.section("guides/security.md", "Manage users and roles")
    monkeypatch.chdir(tmp_path)
    with serving(1, PORT) as cluster:
        root = Root(cluster, "n1", monkeypatch)
        for line in re.findall(r"^   foodctl (.*)", page, re.M) + re.findall(r"`foodctl (user credentials .*?)`", page):
            foodctl_on(cluster["n1"], *line.split())
        assert root("--key-file billing.key put billing/a 1")
        assert re.search("'billing'.*'lamp'", root("--key-file billing.key put lamp on", 6))
        root("role revoke billing billing/ --prefix")
        root("--key-file billing.key get billing/a", 6)


@only_long
def test_users_survive_from_creation_to_a_restore(monkeypatch, tmp_path):
    key, backup, other_key = tmp_path / "key", tmp_path / "backup", tmp_path / "other"
    with serving(3, PORT, ("-c", FORGETFUL)) as cluster:
        root = Root(cluster, "n2", monkeypatch)
        root("put secret 1")
        assert json.loads(root("auth disable --output json")) == {"enabled": False}
        assert "'bob'" in root("user delete bob", 6)

        eventually("the primary has heard that all members know users", lambda: root("role add app", None))
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO("\ufeffsésame\r\n".encode())))
        for line in ("user add alice --password-file -", "role grant app readwrite app/ --prefix"):
            assert root(line) == "OK"
        root("role grant app read a --to c")
        root("user grant-role alice app")
        root(f"client-key --user alice {key}")
        assert re.search("'alice'.*'secret'", root(f"--key-file {key} get secret", 6))
        assert "exists" in root(f"client-key --user alice {key}", 6) and len(root.table().users["alice"].keys) == 1
        assert "grant-role shared root" in root("auth enable")
        (key_id,) = json.loads(root("user show alice --output json"))["keys"]
        assert key_id in key.read_text() and root("role show app") == "read a --to c\nreadwrite app/ --prefix"
        assert root("user list") == "alice  app\nroot  root\nshared"
        shared = f"--endpoints {cluster['n1'].endpoint} --key-file {cluster.key_file}"
        assert re.search("'shared'.*'secret'.*grant-role shared", root(f"{shared} get secret", 6))
        assert re.search("'shared'.*as root on a node", root(f"{shared} backup {tmp_path / 'denied'}", 6))
        root("user revoke-role shared root")  # succeeds although `enable` has already revoked it
        assert json.loads(root(f"{shared} auth status --output json")) == {"enabled": True}
        wait_for_same_state(cluster)
        table = root.table()
        assert passwords.verify_password("sésame".encode(), table.users["alice"].password)

        with Client(cluster.endpoints, key_file=str(key), timeout_s=HANG_TIMEOUT_S) as alice:
            alice.put("app/k", "1")
            cluster["n3"].wipe()
            cluster["n1"].kill()
            cluster["n1"].start()
            eventually("n1 starts", lambda: report(cluster["n1"]))
            eventually("n2 is promoted", lambda: cluster["n2"].request("promote")["rc"] == 0)
            cluster["n3"].start()  # the log has been compacted, so it needs a snapshot
            wait_for_same_state(cluster)
            for root.node in ("n1", "n3", "n2"):
                assert root.table() == table
            with alice.lease(ttl_s=60) as lease, alice.lock("app/lock", lease):
                assert [item.key for item in alice.snapshot("app/k").items] == [b"app/k"]
            with pytest.raises(PermissionDenied, match=r"'alice'.*'secret'") as refused:
                alice.put("secret", "2")
            assert not refused.value.maybe_executed and report(cluster["n2"])["denied"] == 1

            root(f"client-key --user alice {other_key}")
            with (
                Client(cluster.endpoints, key_file=str(other_key), timeout_s=HANG_TIMEOUT_S) as other,
                ThreadPoolExecutor() as pool,
            ):
                watch = other.watch("app/", after=other.put("app/k", "2"))
                waiting = pool.submit(next, iter(watch))
                root(f"user revoke-key alice {other_key.read_text().split('ID ')[1][:12]}")
                alice.put("app/k", "after the withdrawal")
                with pytest.raises(PermissionDenied, match="withdrawn"):
                    waiting.result(HANG_TIMEOUT_S)
        root(f"backup {backup}")
        assert "sésame" not in backup.read_text()

    with serving(1, PORT) as new:
        root = Root(new, "n1", monkeypatch)
        remote = f"--endpoints {new['n1'].endpoint} --key-file {new.key_file}"
        assert re.match("2 .*users", root(f"{remote} restore {backup}"))
        assert root.table() == table and "'shared'" in root(f"{remote} get secret", 6)
        root("role add other")
        assert "keeps them" in root(f"restore --missing {backup}")
