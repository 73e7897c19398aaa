"""The commands of the top-level README, with which the tests create and operate the shared pairs."""

from cluster.page_reader import Reader, code_blocks
from support.paths import ROOT


def _blocks(heading):
    return [code for _, _, code in code_blocks((ROOT / "README.md").read_text(), heading)]


CREATE_WITH_PCS, SHOW_AND_MOVE = _blocks("Use it with pcs")


def show_and_move(cluster):
    """Run the README's crm_mon and pcs commands, and assert that they print what it shows, and move the primary."""
    (backup,) = cluster.backups()
    Reader(cluster, ROOT).compare("n1", SHOW_AND_MOVE)
    cluster.settle()
    assert cluster.primary() == backup
    assert cluster.wait_status(backup)["role"] == "primary"
    assert not cluster.failures()
