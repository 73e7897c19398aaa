"""With authentication enabled on the default setup, the shared key has no access, and all of food's own tools work."""

from contextlib import ExitStack, closing

import pytest
from cluster import doctor, takeovers
from cluster.mailbox import Mailbox
from cluster.monitoring import wait_check
from cluster.outside import HOME, Units
from cluster.pairs import other
from lab.clone import COMMAND_S
from lab.packages import PYTHON
from support.gateways import COMMAND_TIMEOUT, ETCDCTL_ENVIRONMENT
from support.marks import only_long
from support.paths import ROOT as CHECKOUT

from food.client.users import NO_USERS, ROOT, User
from food.foodctl.health.evaluation import OK
from food.foodctl.interface import REFUSED
from food.shared.wire.codec import pack

pytestmark = [pytest.mark.cluster, only_long]

AS_MEMBER = ["runuser", "--user=nobody", "--group=nogroup", "--supp-group=food", "--"]  # of the group food
TIMER, BACKUPS = "food-backup@food.timer", "/var/backups/food"
SOON = "[Timer]\nOnCalendar=\nOnActiveSec=1\nAccuracySec=0.1\nRandomizedDelaySec=0\n"
LOAD_USERS = "import food, sys; food.Client().change_users('load', bytes.fromhex(sys.argv[1]))"


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    with takeovers.cluster_for("pair", tmp_path_factory.mktemp("pair"), "etcd_port=2379") as cluster:
        takeovers.wait_takeover_ready(cluster)
        cluster.foodctl("put", "secret", "1", code=0)
        assert member_runs(cluster, "get", "secret") == 0
        cluster.sh("n1", "echo sesame | foodctl user add app --password-file -")
        for line in ("role add app", "role grant app readwrite app/ --prefix", "user grant-role app app"):
            cluster.foodctl(*line.split(), code=0)
        cluster.foodctl("auth", "enable", code=0)
        yield cluster


def member_runs(cluster, *words, node="n1"):
    """Return the exit code of foodctl for a member of the group food."""
    return cluster.lab.run(node, [*AS_MEMBER, "foodctl", *words], check=False).returncode


def assert_only_root_and_roles_count(cluster):
    shared_key = cluster.client_env(cluster.directory)["FOOD_KEY_FILE"]
    for node in cluster.hosts:
        assert cluster.foodctl("get", "secret", node=node, code=0).out == "1"
        cluster.foodctl("--key-file", shared_key, "get", "secret", node=node, code=REFUSED)
        assert member_runs(cluster, "get", "secret", node=node) == REFUSED
        for words, is_allowed in (("put app/k 1", True), ("get secret", False)):
            argv = ["etcdctl", COMMAND_TIMEOUT, "--user=app:sesame", *words.split()]
            done = cluster.lab.run(node, argv, env=ETCDCTL_ENVIRONMENT, check=False)
            assert (done.returncode == 0) if is_allowed else ("permission denied" in done.stderr), done


def dangers(cluster, node="n1"):
    return [one for one in doctor.report(cluster, node=node).findings if one.level == doctor.DANGER]


def test_the_doctor_and_the_monitoring_need_no_role(pair):
    for node in pair.hosts:
        assert not dangers(pair, node)
        assert [member_runs(pair, command, node=node) for command in ("status", "check")] == [0, 0]
    assert_only_root_and_roles_count(pair)


def test_a_restart_and_a_crash_are_survived_and_mailed(pair):
    mailbox = Mailbox(pair)
    mailbox.register()
    pair.foodctl("restart", "--yes", code=0, timeout_s=3 * COMMAND_S)
    assert mailbox.take()[-1] == f"{pair.primary()} is primary"
    assert_only_root_and_roles_count(pair)

    takeovers.wait_takeover_ready(pair)
    primary = pair.primary()
    pair.kill(primary)
    assert "signal" in mailbox.wait("failed")
    assert f"{other(pair, primary)} is primary" in mailbox.take()
    pair.repair()


def test_a_scheduled_backup_is_made_and_restored(pair):
    node, drop_ins = pair.backups()[0], f"{HOME['XDG_RUNTIME_DIR']}/{TIMER}.d"
    pair.sh(node, f"mkdir -p {BACKUPS} {drop_ins}; cat >{drop_ins}/soon.conf", input=SOON)
    with ExitStack() as stack:
        pair.sh(node, f"mount -t tmpfs tmpfs {BACKUPS}")  # the lab's nodes share that directory with the machine
        stack.callback(pair.sh, node, f"umount {BACKUPS}")
        units = stack.enter_context(closing(Units(pair.lab, TIMER)))
        units.start(node)
        result = ["show", "--value", "--property=ExecMainCode,ExecMainStatus", "food-backup@food"]
        pair.wait(lambda: units.systemctl(node, *result).split() == ["1", "0"], "the backup's successful exit")
        wait_check(pair, node, OK)
        pair.foodctl("del", "secret", code=0)
        pair.sh(node, f"foodctl restore --missing {BACKUPS}/*.backup")
        assert pair.foodctl("get", "secret", code=0).out == "1"


@pytest.mark.parametrize("decision", ["grant-role", "revoke-role"])
def test_a_role_root_from_an_earlier_release_is_a_danger_until_the_operator_decides(pair, decision):
    """An earlier release left such a table, in its store and in its backups."""
    users = NO_USERS._replace(enabled=True, users=NO_USERS.users | {ROOT: User(b"", [ROOT], [])})
    pair.lab.run("n1", [PYTHON, "-c", LOAD_USERS, pack(users.for_loading()).hex()], env={"PYTHONPATH": str(CHECKOUT)})
    (finding,) = dangers(pair)
    assert finding.name == "shared-is-root" and member_runs(pair, "get", "secret") == 0
    pair.sh("n1", finding.command if decision == "revoke-role" else finding.remedy.split("`")[1])
    assert not dangers(pair)
    assert member_runs(pair, "get", "secret") == (REFUSED if decision == "revoke-role" else 0)
