"""Worker for tests/faults/disk-faults. Runs with the shim preloaded, and prints one JSON line per seed it reads."""

from __future__ import annotations

import gc
import json
import shutil
import sys
import tempfile
from pathlib import Path

from faults.disk.checks import DiskCheck, Violation
from faults.disk.defects import injected
from faults.disk.shim import Shim

MEMORY = Path("/dev/shm")  # the recording says what is synced, so no real disk is needed


def main() -> int:
    check_name, defect = sys.argv[1], sys.argv[2] if len(sys.argv) > 2 else None
    shim = Shim()
    gc.freeze()  # or each forked run would copy the pages of all modules when it collects garbage
    for line in sys.stdin:
        directory = Path(tempfile.mkdtemp(prefix="food-disk-", dir=MEMORY if MEMORY.is_dir() else None))
        check, violation = DiskCheck(int(line), directory, shim), ""
        try:
            with injected(defect):
                getattr(check, check_name)()
        except Violation as error:
            violation = str(error)
        finally:
            shutil.rmtree(directory)
        print(json.dumps({"seed": int(line), "violation": violation, "counts": check.counts}), flush=True)
    return 0


if __name__ == "__main__":
    sys.exit(main())
