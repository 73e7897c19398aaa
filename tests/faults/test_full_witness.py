"""A real witness whose disk runs low."""

import os
import shutil

from faults.single_node import mounted
from support.marks import only_long
from support.waiting import eventually
from support.witness import Caller, WitnessHost

PORT = 19_491
FREE_BYTES = 4 << 20  # less than the reserve of 8 MiB


@only_long
def test_a_witness_that_could_store_no_claim_refuses_reads_too():
    """A backup only reads. If that succeeded, it would report that it can take over, and its promotion would fail."""
    host = WitnessHost(PORT)
    with mounted(host.directory.path, "size=64m,mode=0700"):
        host.start()
        try:
            with Caller(*host.add("a")) as call:
                revision = call.until_answered().revision
                disk, filler = os.statvfs(host.directory.path), host.directory.path / "filler"
                filler.write_bytes(bytes(disk.f_bavail * disk.f_frsize - FREE_BYTES))
                # This write compares with a wrong revision, so it changes nothing while it is still accepted.
                eventually("a refused write", lambda: "no_space" in call(b"claim", revision + 1).error)
                assert call().error == call(b"claim", revision).error
                assert host.run("list").returncode == 0
                filler.unlink()
                assert call.until_answered(b"claim", revision).record == b"claim"
        finally:
            host.stop()
    shutil.rmtree(host.root)
