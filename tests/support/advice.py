"""What the tests that follow food's advice about stores have in common: reading its sentences, and the stores' keys."""

from __future__ import annotations

import re
import shutil
import tempfile
from contextlib import closing
from pathlib import Path

from food.daemon.storage.store import Store

WARNS = re.compile(r"\b(loses?|lacks|lost|without those writes)\b")


def keys_on_disk(directory: Path) -> set[bytes]:
    """Return the keys of all stores below a directory, including those that are only in the log."""
    keys: set[bytes] = set()
    for database in directory.rglob("food.db"):
        with tempfile.TemporaryDirectory() as copy:
            for file in database.parent.glob("food.db*"):
                shutil.copy(file, copy)
            with closing(Store(Path(copy), "n1")) as store:
                log, state = store.recovered.log, store.recovered.state
                keys |= {*state.rows}
                for entry in log.after(log.base.index, 1 << 40):
                    keys |= {*re.findall(rb"write-[a-z]+-\d", entry.data)}
    return keys
