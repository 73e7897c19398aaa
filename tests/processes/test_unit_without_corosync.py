"""food@.service under a real systemd, on a node whose cluster is not started."""

from __future__ import annotations

import os
from pathlib import Path

import pytest
from support.external_node import ExternalNode
from support.marks import only_long
from support.waiting import eventually

from food.guardian import locks


@only_long
@pytest.mark.skipif(os.geteuid() != 0, reason="needs root for a systemd of its own")
def test_unit_start_fails_fast_and_food_starts_automatically_with_corosync(tmp_path: Path) -> None:
    """Once the start has failed, it no longer delays the boot."""
    node = ExternalNode(tmp_path)
    try:
        down = node.cli.directory / "fail.corosync-cmapctl"
        down.write_text("Failed to initialize the cmap API. Error CS_ERR_LIBRARY\n")
        with pytest.raises(AssertionError, match=r"food@food\.service failed because the control process exited"):
            node.enable()
        assert not node.pid(locks.GUARDIAN_LOCK)
        down.unlink()
        eventually("the daemon", (node.run_dir / "control.sock").exists)
        node.promoted()
    finally:
        node.close()
