"""`foodctl setup --mail` on a CIB file. tests/cluster/test_mail_setup.py sends the mails."""

from xml.etree import ElementTree

import pytest
from lab import initial_files, layout
from support.file_cluster import FileCluster
from support.marks import only_long

from food.foodctl.interface import REFUSED
from food.foodctl.setup import mail
from food.pacemaker import cli, mail_alert


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    cluster = FileCluster(tmp_path, monkeypatch)
    cluster.load(ElementTree.fromstring(initial_files.cib_xml(layout.Settings("lab", 3))))
    cluster.skip_simulations()
    cluster.lacks = set()
    is_installed = cli.is_installed
    monkeypatch.setattr(
        cli, "is_installed", lambda name: name not in cluster.lacks and (name == "mail" or is_installed(name))
    )
    return cluster


@pytest.mark.parametrize("address", ["", "-f", "a b", "a@x,b@x", "|sh", "/var/x", "gr\u00fcn@x", "a\n", "a" * 255])
def test_an_address_that_mail_would_misread_is_rejected(address):
    with pytest.raises(ValueError, match="--mail is"):
        mail.parse_recipients(["root", address])


@only_long
def test_the_recipients_are_replaced_and_the_operators_mailer_is_kept(cluster):
    def options():
        return {
            one.get("name"): one.get("value") for one in cluster.cib.root.iterfind(".//alert/instance_attributes/*")
        }

    cluster.lacks = {"mail"}
    cluster.setup("--yes", "--id=kv", "--mail=a@x", code=REFUSED)
    cluster.lacks = set()
    cluster.setup("--yes", "--id=kv", "--mail=a@x", "--mail=o'b&c@x", "--mail=a@x")
    assert mail_alert.recipients(cluster.cib) == {"a@x", "o'b&c@x"} and options() == {"food_resource": "kv"}

    cluster.sh(f"pcs -f {cluster.path} alert update kv-alert options food_mailer='notify \"$1\"'")
    cluster.lacks = {"mail"}
    assert not cluster.setup("--yes", "--mail=o'b&c@x", "--mail=a@x").json()["changed"]
    assert not cluster.setup("--yes").json()["changed"]
    (change,) = cluster.setup("--yes", "--mail=d@x").json()["changes"]
    assert "no longer to a@x, o'b&c@x" in change["text"] and not change["restarts"]
    assert mail_alert.recipients(cluster.cib) == {"d@x"}
    assert options() == {"food_resource": "kv", "food_mailer": 'notify "$1"'}
