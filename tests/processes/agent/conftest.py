"""Nodes for the tests of the agent."""

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest
from support.agent_node import AgentNode
from support.real_node import RealNode


@pytest.fixture
def node(tmp_path: Path) -> Iterator[AgentNode]:
    """Provide a stopped node with a fake daemon."""
    with closing(AgentNode(tmp_path)) as found:
        yield found


@pytest.fixture
def real(tmp_path: Path) -> Iterator[RealNode]:
    """Provide a stopped node with the real daemon."""
    with closing(RealNode(tmp_path)) as found:
        yield found
