"""A pair of 0.10.0 with all common options upgrades by the changelog's steps, and goes back through a backup.

The commands come from the pages of the release that an operator would read. Unless a page names another host, they run
on n1. The lab's client host is the witness's host.
"""

import contextlib
import re

import pytest
from cluster import doctor, witness_host
from cluster.mailbox import Mailbox
from cluster.operations import Cluster, assert_clean
from cluster.page_reader import code_blocks
from cluster.pairs import wait_served
from cluster.recipes import DEFAULT_TOKEN_MS
from cluster.takeovers import set_up, wait_takeover_ready
from cluster.upgrading import INSTALL_S, build_package, changing_nothing, refusal, speed_up_apt, versions
from lab import Lab, layout
from support.gateways import COMMAND_TIMEOUT, ETCDCTL_ENVIRONMENT
from support.marks import only_release
from support.older_versions import PREVIOUS, checkout
from support.paths import ROOT

from food import PREVIOUS_RELEASE, __version__

pytestmark = [pytest.mark.cluster, only_release]  # compat: 0.10

GUIDES = "deploy/handbook/guides"
CHANGELOG = (ROOT / "deploy/handbook/reference/changelog.md").read_text().partition(f"\n## {PREVIOUS_RELEASE}\n")[0]
UPGRADE = (ROOT / GUIDES / "upgrade.md").read_text()
RESTORE = (ROOT / GUIDES / "restore.md").read_text()
BACKUPS = "/var/backups/food"
# Run the installed unit's command with its settings, as systemd would.
SCHEDULED_BACKUP = """setting() { sed -n "s/^$1=//p" /usr/lib/systemd/system/food-backup@.service | sed s/%i/food/; }
eval "$(setting Environment)"; . "$(setting EnvironmentFile | cut -c 2-)"; eval "$(setting ExecStart)"
"""


def command(text, beginning):
    """Return the first command in a page's text that starts with `beginning`, from a code block or a sentence."""
    found = re.search(rf"(?m)(?:^ *(?:n1# )?|`)({re.escape(beginning)}[^`\n]*)", text)
    assert found, f"the page has no {beginning}"
    return found[1]


def blocks(text, heading):
    return [code for _, _, code in code_blocks(text, heading)]


def run(cluster, code, *hosts):
    """Run commands on these hosts, or on n1, and return the last output. The test's directory stands in for /root."""
    for host in hosts or ["n1"]:
        cluster.log(f"{host}# {code}")
        script = f"cd {cluster.directory}; exec 2>&1; {code.replace('/root/', './')}"
        output = witness_host.run(cluster, host, script, input="y\n", timeout_s=INSTALL_S)
        print(output)
    return output


def etcdctl(cluster, node, account, *words):
    """Run etcdctl as a Unix account and as the user with a password. Return its output and its errors."""
    argv = ["runuser", "-u", account, "--", "etcdctl", COMMAND_TIMEOUT, "--user=shop:secret", *words]
    done = cluster.lab.run(node, argv, env=ETCDCTL_ENVIRONMENT, check=False, timeout_s=INSTALL_S)
    return done.stdout + done.stderr


def wait_healthy(cluster, **releases):
    """Wait until `foodctl check` passes everywhere, and assert that the nodes run these releases."""
    wait_takeover_ready(cluster)
    cluster.wait(lambda: not any(cluster.foodctl("check", node=node).code for node in cluster.hosts), "FOOD OK")
    assert {node: version.partition("+")[0] for node, version in versions(cluster).items()} == releases
    assert not cluster.failures()


def assert_users_are_confined(cluster):
    for node in cluster.hosts:
        with_key = "--key-file", cluster.directory / "billing.key", "put"
        cluster.foodctl(*with_key, f"billing/{node}", "1", node=node, code=0)
        assert "may not write" in cluster.foodctl(*with_key, "shop/a", "1", node=node).err
        assert etcdctl(cluster, node, "postgres", "put", f"shop/{node}", "1") == "OK\n"
        assert "permission denied" in etcdctl(cluster, node, "postgres", "put", "billing/a", "1")


def assert_everything_works(cluster):
    """Assert that the users have their rights, that the doctor finds nothing, and that a switchover is mailed."""
    assert_users_are_confined(cluster)
    shared_key = cluster.client_env(cluster.directory)["FOOD_KEY_FILE"]
    assert "may not write" in cluster.foodctl("--key-file", shared_key, "put", "shop/a", "1").err
    for node in cluster.hosts:
        doctor.assert_silent(cluster, node)
    mailbox = Mailbox(cluster)  # an empty one
    run(cluster, "foodctl switchover")
    mailbox.wait(f"{cluster.primary()} is primary")


def make_scheduled_backup(cluster):
    """Make a scheduled backup, and return the names of all that are kept, oldest first."""
    run(cluster, SCHEDULED_BACKUP)
    return cluster.sh("n1", f"ls {BACKUPS}").split()


def contents(cluster):
    """Return the keys with their values and revisions, the leases with their keys, and the users and roles."""

    def ask(*words):
        return cluster.foodctl("--output=json", *words, code=0).json()

    return {
        "keys": ask("list", "--whole"),
        "leases": {lease: ask("lease", "show", lease) | {"remaining_s": None} for lease in ask("lease", "list")},
        "users": ask("user", "list"),
        "roles": [ask("role", "show", role) for role in ask("role", "list")["roles"]],
        "authentication": ask("auth", "status"),
    }


def link_packages(directory, old, new):
    """Give the packages the names that the pages use."""
    for name, package in {"VERSION_all": old, "OLD": old, "NEW": new}.items():
        (directory / f"food_{name}.deb").hardlink_to(package)
        (directory / f"food-witness_{name}.deb").hardlink_to(*package.parent.glob("food-witness_*.deb"))


@contextlib.contextmanager
def old_pair(lab, directory, tree):
    """Install the pair and its witness by the old manual, with an etcd port that is open to every local user."""
    cluster = Cluster(lab)
    cluster.directory = directory
    speed_up_apt(lab)
    cluster.set_property("load-threshold", "10000%")  # on a busy machine, Pacemaker would run one action at a time
    page = (tree / GUIDES / "setup.md").read_text()
    run(cluster, command(page, "apt install ./food_"), *lab.nodes)
    start, register, install_file = blocks(page, "Start the witness")
    # `with_systemd` hides /var/lib, but apt needs its databases there.
    cluster.sh(layout.CLIENT, "for name in apt dpkg; do mount --mkdir --rbind /var/lib/$name /run/$name; done")
    with witness_host.with_systemd(cluster):
        units = "/usr/local/lib/systemd/system"  # where the lab's systemd looks
        cluster.sh(layout.CLIENT, f"ln -s /run/apt /run/dpkg /var/lib; mkdir -p {units}")
        cluster.sh(layout.CLIENT, f"ln -s /usr/lib/systemd/system/food-witness.service {units}")
        run(cluster, f"{start}\n{register}", layout.CLIENT)
        run(cluster, install_file, *lab.nodes)
        set_up(cluster, "etcd_port=2379", "etcd_local=")
        yield cluster


def add_users_and_backups(cluster, tree):
    """Follow the old manual, but let the user `shared` keep the role `root`, which the load needs."""
    role, user, key_file, enable, *_ = blocks((tree / GUIDES / "users.md").read_text(), "Enable authentication")
    with_password = f"{role}\n{user}".replace("billing", "shop").replace("--no-password", "--password-file password")
    run(cluster, "\n".join([role, user, key_file, "echo secret >password", with_password, enable]))
    run(cluster, "foodctl put leased x --lease $(foodctl lease grant 86400)")
    # The lab's nodes share /var/backups with the machine.
    cluster.sh("n1", f"mount -t tmpfs tmpfs /var/backups; mkdir {BACKUPS}; echo KEEP=2 >/etc/default/food-backup@food")


def prepare(cluster):
    """Take the steps before the upgrade, on which the installer insists."""
    with changing_nothing(cluster):
        advice = refusal(cluster, "n1", "apt", "install", f"{cluster.directory}/food_NEW.deb")
    restrict = command(CHANGELOG, "pcs resource update")
    assert restrict in advice
    assert etcdctl(cluster, "n1", "nobody", "put", "shop/a", "1") == "OK\n"
    run(cluster, command(CHANGELOG, "usermod"), *cluster.hosts)
    run(cluster, restrict)
    cluster.wait_failover_ready()
    assert "Failover: ready" in run(cluster, command(UPGRADE, "foodctl status"))
    run(cluster, command(UPGRADE, "foodctl backup"))


def upgrade_one_node_and_go_back(cluster):
    primary, (backup,) = cluster.primary(), cluster.backups()
    restart = command(UPGRADE, "foodctl restart n1").replace("n1", f"{backup} --yes")
    run(cluster, command(UPGRADE, "apt install ./food_NEW"), *cluster.hosts)
    assert f"runs version {__version__}" in run(cluster, restart)
    wait_healthy(cluster, **{primary: PREVIOUS_RELEASE, backup: __version__})
    assert_users_are_confined(cluster)

    for code in blocks(UPGRADE, "Go back to the old version"):
        run(cluster, code, backup)
    assert f"runs version {PREVIOUS_RELEASE}" in run(cluster, restart, backup)
    wait_healthy(cluster, n1=PREVIOUS_RELEASE, n2=PREVIOUS_RELEASE)
    assert_users_are_confined(cluster)
    run(cluster, command(UPGRADE, "apt install ./food_NEW"), backup)


def upgrade(cluster):
    restart = command(*blocks(UPGRADE, "Upgrade with a rolling restart"), "foodctl restart")
    assert run(cluster, f"{restart} --yes").count(f"runs version {__version__}") == 2
    assert "in sync" in run(cluster, "foodctl status")
    run(cluster, *blocks(UPGRADE, "Upgrade the witness"), layout.CLIENT)
    assert __version__ in run(cluster, "food --version", layout.CLIENT)
    wait_healthy(cluster, n1=__version__, n2=__version__)


def lose_primary(cluster):
    """Cut the power of n2 as the primary. n1 may continue alone only with the witness's consent."""
    wait_takeover_ready(cluster)
    if cluster.primary() != "n2":
        run(cluster, "foodctl switchover")
    wait_takeover_ready(cluster)
    cluster.lab.kill("n2")
    cluster.wait_primary_not("n2")
    run(cluster, "foodctl put alone yes")


def finish(cluster, mailbox):
    """Take the steps for after the upgrade."""
    assert [one.name for one in doctor.report(cluster).findings] == ["shared-is-root"]
    run(cluster, command(CHANGELOG, "foodctl user revoke-role"))
    run(cluster, command(CHANGELOG, "foodctl setup --mail ADDRESS").replace("ADDRESS", "ops@example.com --yes"))
    mailbox.wait("test mail")


def restore_into_old_version(cluster, tree):
    """Take both nodes back through a backup. The witness stays on the new version."""
    steps = RESTORE.partition("### Restore into an older version")[2]
    run(cluster, command(steps, "foodctl backup").replace("FILE", "food.backup"))
    run(cluster, command(steps, "pcs resource disable"))
    assert not cluster.instances()
    run(cluster, command(steps, "mv "), *cluster.hosts)
    run(cluster, command(UPGRADE, "apt install --allow-downgrades"), *cluster.hosts)
    run(cluster, command(steps, "pcs resource enable"))

    run(cluster, command(RESTORE, "foodctl member bootstrap"))
    cluster.wait_primary_not()
    run(cluster, command(RESTORE, "foodctl restore /root"))
    _, register, install_file = blocks((tree / GUIDES / "setup.md").read_text(), "Start the witness")
    run(cluster, register.replace("shop1", "shop2"), layout.CLIENT)
    run(cluster, install_file.replace("shop1", "shop2"), *cluster.hosts)
    run(cluster, command((tree / GUIDES / "witness.md").read_text(), "foodctl setup witness=/") + " --yes")
    Mailbox(cluster).register_copied_script(tree)  # the old version lacks the agent of `foodctl setup --mail`
    wait_healthy(cluster, n1=PREVIOUS_RELEASE, n2=PREVIOUS_RELEASE)


@pytest.mark.timeout(3_600)
def test_a_pair_upgrades_by_the_changelog_and_goes_back_through_a_backup(readable_path):
    tree = checkout(PREVIOUS, readable_path / "tree")
    link_packages(readable_path, build_package(readable_path / "old", tree), build_package(readable_path / "new"))
    with Lab("upgrade-steps", 2, token_ms=DEFAULT_TOKEN_MS) as lab, old_pair(lab, readable_path, tree) as cluster:
        add_users_and_backups(cluster, tree)
        mailbox = Mailbox(cluster)
        mailbox.register_copied_script(tree)
        mailbox.wait("is primary")
        make_scheduled_backup(cluster)
        _, old_backup = make_scheduled_backup(cluster)

        with cluster.load("--shared", writers=2, readers=1) as load:  # the steps write, too
            for step in (prepare, upgrade_one_node_and_go_back, upgrade, lose_primary):
                step(cluster)
                wait_served(cluster, load)
            mailbox.wait("WARNING: n2 is lost")  # from the copied script
            cluster.repair()
        assert_clean(load)
        speed_up_apt(lab)  # n2 has lost that with its power
        wait_healthy(cluster, n1=__version__, n2=__version__)

        finish(cluster, mailbox)
        assert_everything_works(cluster)
        assert all("not in the group food" in etcdctl(cluster, node, "nobody", "get", "shop/a") for node in lab.nodes)
        saved = contents(cluster)
        assert [lease["keys"] for lease in saved["leases"].values()] == [[{"key": "leased"}]]
        kept, new_backup = make_scheduled_backup(cluster)
        assert kept == old_backup
        checked = cluster.foodctl("--output=json", "check-backup", f"{BACKUPS}/{new_backup}", node="n1", code=0)
        assert checked.json()["keys"] == len(saved["keys"])

        restore_into_old_version(cluster, tree)
        assert contents(cluster) == saved
        assert_everything_works(cluster)
        assert len(make_scheduled_backup(cluster)) == 3  # a cluster that was bootstrapped again has its own rotation
        lose_primary(cluster)
