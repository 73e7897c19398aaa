"""A pair with every safeguard of the manual gets new machines. Each safeguard then works, or food says otherwise.

The tests share one cluster, and each continues where the one before has left it. pcsd is real. The lab has no systemd,
so `start_cluster` stands in for `pcs cluster start`, and backups run as cron would run them.
"""

from __future__ import annotations

import re
import shutil
from typing import NamedTuple

import pytest
from cluster import takeovers
from cluster.page_reader import code_blocks
from lab import layout, witness
from lab.init import BOOT_SCRIPT
from lab.initial_files import FENCE_DEVICE
from support.marks import only_long
from support.paths import ROOT

from food.pacemaker.checks import node_needs

pytestmark = [pytest.mark.cluster, only_long]

GUIDES = ROOT / "deploy/handbook/guides"
SUBNET = layout.SUBNETS[0]
VIRTUAL_IP = f"{SUBNET}.100"
ALERT, UPLOADER = "/usr/local/sbin/other-alert", "/etc/food/food.backup-upload"
FENCE_AGENT, PASSWORD_SCRIPT = "/usr/sbin/fence_lab", "/etc/fence-password"
BACKUP = "mkdir -p /var/log/backups; foodctl backup --keep 14 --overdue-h 26 /var/log/backups"
MAILER = '#!/bin/sh\necho "$2: $(cat)" >>/var/log/mails\n'
LOGIN = "-u hacluster -p lab-password"
START_PCSD = "for program in /usr/share/pcsd/pcsd pcsd; do setsid $program >>/var/log/pcsd/out 2>&1 </dev/null & done"
OWN_CA = """new='openssl req -x509 -config /dev/null -newkey rsa:3072 -nodes -days 730'
$new -subj /CN=food-ca -addext basicConstraints=critical,CA:TRUE -keyout ca.key -out ca.pem
$new -subj /CN=food -addext subjectAltName=DNS:n1,DNS:n2 -CA ca.pem -CAkey ca.key -keyout node.key -out node.pem
$new -subj /CN=billing -addext extendedKeyUsage=clientAuth -CA ca.pem -CAkey ca.key -keyout client.key -out client.pem
"""
RELOAD = "corosync-cfgtool -R"  # pcsd skips this, because no systemd tells it that Corosync runs
HOLD_CLUSTER = "#!/bin/sh\nuntil [ -e /run/start-cluster ]; do sleep 0.1; done\n"
# What the lab gives every node, but a new machine would not have.
MAKE_BARE = f"""rm {FENCE_AGENT} {layout.COROSYNC_CONF} /etc/corosync/authkey
rm -f /etc/systemd/system/multi-user.target.wants/pacemaker.service"""


def blocks(page, heading):
    """Return the code blocks below a heading of any level, with the lab's addresses."""
    codes = [code for _, _, code in code_blocks((GUIDES / page).read_text(), heading)]
    return [code.replace("192.0.2", SUBNET).replace("10.0.0.0/29", f"{SUBNET}.0/24") for code in codes]


def succeeds(cluster, node, script):
    return cluster.lab.run(node, ["sh", "-ec", script], check=False).returncode == 0


def install(cluster, node, path, script="#!/bin/sh\n"):
    cluster.sh(node, f"install -m 755 /dev/stdin {path}", input=script)


def on_terminal(cluster, node, command):
    argv = ["script", "--quiet", "--return", "--command", command, "/dev/null"]
    print(cluster.lab.run(node, argv, input="y\n", timeout_s=240).stdout)


def findings(cluster, node):
    found = cluster.foodctl("--output=json", "doctor", node=node).json()["findings"]
    return [one for one in found if one["level"] != "note"]


def peer_of(node):
    return "n1" if node == "n2" else "n2"


# --- The safeguards ---


class Safeguard(NamedTuple):
    """Something that the manual tells an operator to set up on a node. Its scripts run in the shared directory."""

    set_up: str
    works: str
    report: str  # a pattern for the name and text of the doctor's finding
    remedy: str = ""  # replaces `set_up` on a new machine; COMMAND stands for that of the finding


def safeguards():
    install_certificates = blocks("security.md", "Install the certificates")[0]
    firewall = "\n".join(blocks("security.md", "Set up the firewall"))
    etcdctl = "etcdctl --endpoints=https://$(uname -n):2379 --cacert=ca.pem --cert=client.pem --key=client.key"
    return [
        Safeguard(f"install fence_lab {FENCE_AGENT}", f"{FENCE_AGENT} -o metadata </dev/null", "lacks.*fence_lab"),
        Safeguard(f"install /bin/true {PASSWORD_SCRIPT}", PASSWORD_SCRIPT, "lacks.*password_script"),
        Safeguard(install_certificates, f"{etcdctl} get kept | grep yes", "certificate"),
        Safeguard("install mail /usr/local/bin; install -m 666 /dev/null /var/log/mails", "which mail", "lacks.*mail"),
        Safeguard(f"install /bin/true {ALERT}", f"test -x {ALERT}", "no-alert-agent"),
        Safeguard("touch /etc/food/fence-alert.conf", "cat /etc/food/fence-alert.conf", "lacks.*fence-alert.conf"),
        Safeguard("usermod -aG food app", "runuser -u app foodctl get kept", "lacks.*app in the group", "COMMAND"),
        Safeguard(
            "systemctl enable pacemaker", "systemctl is-enabled pacemaker", "lacks.*pacemaker.service", "COMMAND"
        ),
        Safeguard("systemctl enable nftables", "systemctl is-enabled nftables", "lacks.*nftables.service", "COMMAND"),
        Safeguard(
            f"{firewall}\nnft list table inet filter | tee nftables.conf >/etc/nftables.conf",
            "nft list ruleset | grep '9999-10001 drop'",
            "lacks.*nftables.conf",
            "cp nftables.conf /etc; COMMAND",
        ),
        Safeguard(
            f"install upload {UPLOADER}\n{BACKUP}",
            'file=$(ls /var/log/backups/*.backup | tail -1); cmp "$file" "uploads/${file##*/}"',
            "backups-ended",
        ),
    ]


def run_in_directory(cluster, node, script):
    cluster.sh(node, f"cd {cluster.directory}\n{script}", timeout_s=180)


def works(cluster, node, safeguard):
    return succeeds(cluster, node, f"cd {cluster.directory}\n{safeguard.works}")


def pass_drill(cluster, node):
    cluster.wait_failover_ready()
    cluster.foodctl("drill", "--yes", node=node, timeout_s=120)
    cluster.boot(node)
    cluster.foodctl("drill", "--result", node=node, code=0, timeout_s=120)
    start_pcsd(cluster, node)
    cluster.settle()


def start_pcsd(cluster, node):
    cluster.sh(node, START_PCSD)
    is_up = "test -S /run/pcsd-ruby.socket; ss -Hltn sport = 2224 | grep ."
    cluster.wait(lambda: succeeds(cluster, node, is_up), "pcsd")


def prepare_machine(cluster, node):
    cluster.sh(node, "echo hacluster:lab-password | chpasswd; useradd --no-create-home app")
    start_pcsd(cluster, node)


def wait_inventory(cluster, node):
    """Wait until the node has published what it has. In real life, ten minutes pass before it is needed."""
    query = f"attrd_updater --query --node {node} --name {node_needs.INVENTORY}"
    kinds = {*node_needs.COMPARISONS} - {"mount"}  # the lab's nodes have one file system
    cluster.wait(lambda: kinds <= {*re.findall(r"([a-z-]+):", cluster.sh(node, f"{query} || true"))}, "an inventory")


@pytest.fixture(scope="module")
def pair(tmp_path_factory):
    directory = tmp_path_factory.mktemp("replacement")
    with takeovers.cluster_for("pair", directory, takeovers.TAKEOVER) as cluster:
        (cluster.directory / "uploads").mkdir()
        (cluster.directory / "upload").write_text(f'#!/bin/sh\ncp "$1" {cluster.directory}/uploads\n')
        (cluster.directory / "mail").write_text(MAILER)
        run_in_directory(cluster, "n1", f"cp {FENCE_AGENT} .\n{OWN_CA}")
        cluster.foodctl("put", "kept", "yes", code=0)
        for node in cluster.hosts:
            prepare_machine(cluster, node)
            for safeguard in safeguards():
                run_in_directory(cluster, node, safeguard.set_up)
        cluster.sh("n1", f"pcs host auth n1 n2 {LOGIN}")
        cluster.sh("n1", f"crm_resource -r {FENCE_DEVICE} --set-parameter password_script -v {PASSWORD_SCRIPT}")
        cluster.sh(
            "n1",
            blocks("security.md", "Install the certificates")[1] + " etcd_port=2379 --yes --allow-restart",
            timeout_s=240,
        )
        cluster.sh("n1", blocks("configure.md", "Add a virtual IP")[0])
        cluster.sh("n1", blocks("monitoring.md", "Get a mail when the health changes")[0].strip() + " --yes")
        cluster.sh("n1", f"pcs alert create path={ALERT}")
        for node in cluster.hosts:
            assert [one.works for one in safeguards() if not works(cluster, node, one)] == []
        for node in cluster.hosts:
            pass_drill(cluster, node)
        assert_healthy(cluster)
        yield cluster


def assert_healthy(cluster):
    takeovers.wait_takeover_ready(cluster)
    cluster.wait(lambda: cluster.foodctl("check").code == 0, "a good check")
    assert [findings(cluster, node) for node in cluster.hosts] == [[], []]
    assert cluster.foodctl("get", "kept", code=0).out.strip() == "yes"
    assert VIRTUAL_IP in cluster.sh(cluster.primary(), "ip address")
    cluster.sh("n1", "pcs status pcsd")


# --- The machines ---


def lose_for_good(cluster, node):
    """Cut the primary's power, see that its peer takes over and sends a mail, and erase the node's disks."""
    lab, peer = cluster.lab, peer_of(node)
    cluster.foodctl("switchover", node, code=0)
    takeovers.wait_takeover_ready(cluster)
    wait_inventory(cluster, peer)
    cluster.sh(peer, ": >/var/log/mails")
    lab.kill(node)
    lab.wait_fenced(node)
    cluster.wait(lambda: VIRTUAL_IP in cluster.sh(peer, "ip address"), "the virtual IP")
    cluster.wait(lambda: node in cluster.sh(peer, "cat /var/log/mails"), "a mail")
    for top in ("/etc", "/usr", "/var/lib/food", "/var/lib/pcsd", "/var/lib/pacemaker/cib", "/var/log/backups"):
        for path in lab.path(node, top).iterdir():
            shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
    layout.write(lab.path(node, "/etc/hostname"), f"{node}\n")


def boot_new_machine(cluster, node):
    """Take steps 1 and 2 of "Add a node", apart from the certificates."""
    layout.write(cluster.lab.path(node, BOOT_SCRIPT), HOLD_CLUSTER, 0o755)
    cluster.lab.start(node)
    cluster.sh(node, MAKE_BARE)
    prepare_machine(cluster, node)
    witness.install_file(cluster.lab, cluster.sh(peer_of(node), f"cat {witness.FILE}"), node)


def start_cluster(cluster, node):
    cluster.sh(node, f"rm {BOOT_SCRIPT}; touch /run/start-cluster")
    cluster.wait(lambda: "Online: [ n1 n2 ]" in cluster.sh(peer_of(node), "crm_mon -1"), "the new node")


def remove_node(cluster, node):
    """Remove a node that is off, with the commands of members.md."""
    peer = peer_of(node)
    from_cluster, from_food = blocks("members.md", "Replace one of two nodes")[0].replace("n2", node).splitlines()
    print(cluster.sh(peer, f"{from_cluster}; {RELOAD}; crm_node --remove {node} --force"))
    on_terminal(cluster, peer, from_food)


def add_node(cluster, node, address):
    """Take steps 3 to 5 of "Add a node". The fence device still lists the node."""
    peer = peer_of(node)
    cluster.sh(
        peer, f"pcs host auth {node} {LOGIN}; pcs cluster node add {node} addr={address}; {RELOAD}", timeout_s=180
    )
    start_cluster(cluster, node)

    def is_listed():  # food reads Corosync's node list every few seconds, and refuses to add an unknown node
        return any(row["node"] == node for row in cluster.wait_status(peer)["members"])

    cluster.wait(is_listed, f"{node} in the status of {peer}")
    on_terminal(cluster, peer, f"foodctl member add {node}")


def change_address(cluster, node, number):
    """Give a node another address, now and at each boot."""
    new = f"{SUBNET}.{number}"
    change = f"ip -4 address flush dev eth0; ip address add {new}/24 dev eth0"
    cluster.sh(node, change)
    for host in cluster.hosts:
        cluster.sh(host, f"sed -i 's/.* {node}$/{new} {node}/' /etc/hosts")
    return new, f"#!/bin/sh\n{change}\n"


def give_safeguards(cluster, node, lacking):
    """Assert that the doctor names each safeguard that the new machine lacks, and follow its advice."""
    print(cluster.foodctl("check", node=node).out, cluster.foodctl("doctor", node=node).out)
    found = findings(cluster, node)
    reports = {}
    for safeguard in lacking:
        assert not works(cluster, node, safeguard), f"this machine is not new: {safeguard.works}"
        matches = [one for one in found if re.search(safeguard.report, f"{one['name']} {one['text']}")]
        assert matches, f"the doctor does not say that this has ended: {safeguard.set_up}"
        reports[safeguard] = matches[0]

    cluster.sh(node, BACKUP)
    assert any(UPLOADER in one["text"] for one in findings(cluster, node))
    for safeguard, finding in reports.items():
        run_in_directory(cluster, node, safeguard.remedy.replace("COMMAND", finding["command"]) or safeguard.set_up)
    for safeguard in safeguards():
        cluster.wait(lambda safeguard=safeguard: works(cluster, node, safeguard), safeguard.works)
    print(cluster.foodctl("doctor", node=node).out)
    return {one["name"] for one in found}


def test_a_node_is_replaced(pair):
    """The operator even forgets the certificates."""
    lose_for_good(pair, "n2")
    boot_new_machine(pair, "n2")
    files = pair.sh("n1", "tar -C /etc/corosync -c corosync.conf authkey | base64")
    pair.sh("n2", "base64 -d | tar -C /etc/corosync -x", input=files)
    start_cluster(pair, "n2")
    pair.wait(lambda: pair.status("n2"), "food on the new machine")

    assert not succeeds(pair, "n1", "pcs status pcsd")
    [login] = [one["command"] for one in findings(pair, "n2") if "login" in one["text"]]
    assert f"`{login}`" in (GUIDES / "members.md").read_text()
    pair.sh("n1", f"{login} {LOGIN}")
    on_terminal(pair, "n1", "foodctl member add n2")
    assert "drill-outdated" in give_safeguards(pair, "n2", safeguards())
    pass_drill(pair, "n2")
    assert_healthy(pair)


def test_the_other_node_is_replaced_by_one_with_a_new_address(pair):
    lose_for_good(pair, "n1")
    remove_node(pair, "n1")
    assert "backups-ended" in {one["name"] for one in findings(pair, "n2")}
    boot_new_machine(pair, "n1")
    [certificates] = [one for one in safeguards() if one.report == "certificate"]
    run_in_directory(pair, "n1", certificates.set_up)
    address, at_boot = change_address(pair, "n1", 11)
    add_node(pair, "n1", address)
    install(pair, "n1", BOOT_SCRIPT, at_boot)
    give_safeguards(pair, "n1", [one for one in safeguards() if one != certificates])
    assert "n1: no drill yet" in pair.foodctl("drill", "--result", node="n1").out
    pass_drill(pair, "n1")
    pair.foodctl("switchover", "n1", code=0)
    assert pair.wait_status("n1")["primary"]["endpoint"].startswith(f"{address}:")
    assert_healthy(pair)


def test_a_node_keeps_its_data_and_safeguards_at_a_new_address(pair):
    """Without systemd, pcs cannot stop the node that it removes. So this stops it first, and deletes what pcs would."""
    pair.foodctl("switchover", "n1", code=0)
    store = pair.wait_status("n2")["self"]["store"]
    install(pair, "n2", BOOT_SCRIPT, HOLD_CLUSTER)
    pair.lab.shut_down("n2")
    remove_node(pair, "n2")
    pair.lab.start("n2")
    pair.sh("n2", f"rm /etc/corosync/authkey {layout.COROSYNC_CONF} /var/lib/pacemaker/cib/*")
    address, _ = change_address(pair, "n2", 22)
    start_pcsd(pair, "n2")
    add_node(pair, "n2", address)
    assert_healthy(pair)
    pair.foodctl("switchover", "n2", code=0)
    status = pair.wait_status("n2")
    assert status["self"]["store"] == store and status["primary"]["endpoint"].startswith(f"{address}:")
