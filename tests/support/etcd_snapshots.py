"""Snapshots made by etcd, each with the contents that etcd reported (tests/compatibility/etcd-snapshots.tar.xz)."""

from __future__ import annotations

import base64
import json
import tarfile
from functools import cache
from pathlib import Path
from typing import Any

from support.paths import ROOT

SAMPLES = "compacted-3.4", "copied-3.5", "history-auth-3.5"


@cache
def _files() -> dict[str, bytes]:
    with tarfile.open(ROOT / "tests/compatibility/etcd-snapshots.tar.xz") as archive:
        return {member.name: archive.extractfile(member).read() for member in archive}


def sample_bytes(name: str) -> bytes:
    return _files()[f"{name}.db"]


def sample(name: str, directory: Path) -> tuple[Path, dict[str, Any]]:
    """Write a sample snapshot to `directory`, and return its path and expected contents."""
    path = directory / f"{name}.db"
    path.write_bytes(sample_bytes(name))
    return path, json.loads(_files()[f"{name}.json"])


def expected_rows(contents: dict[str, Any]) -> list[tuple[bytes, bytes, int, int, int, int]]:
    """Return (key, value, revision, created, version, lease) for each row, in key order."""

    def data(row: dict[str, Any], name: str) -> bytes:
        return row[name].encode() if name in row else base64.b64decode(row[f"{name}_base64"])

    return [
        (data(row, "key"), data(row, "value"), row["revision"], row["created"], row["version"], row["lease"])
        for row in contents["rows"]
    ]
