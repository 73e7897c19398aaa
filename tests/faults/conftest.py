"""A real node, stores to give it, and the shim that makes disks fail."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from faults.disk.shim import build
from faults.single_node import (
    OK,
    write_keys,
)
from support.daemons import on_disk
from support.real_node import RealNode


@pytest.fixture
def node(tmp_path: Path) -> Iterator[RealNode]:
    with contextlib.closing(RealNode(tmp_path)) as found:
        yield found


@pytest.fixture(scope="session")
def seed(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Provide the data directory of a node that was stopped after it had flushed some keys."""
    with contextlib.closing(RealNode(tmp_path_factory.mktemp("seed"))) as found:
        write_keys(found)
        with found.client() as client:
            client.put(b"session", b"which is still open")
            on_disk(found.data_dir, lambda saved: len(saved.state.rows) == 21 and saved.state.sessions)
            assert found("stop") == OK
    return found.data_dir


@pytest.fixture(scope="session")
def shim(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("shim"))
