"""The Debian packages, which are built once for all tests here."""

from pathlib import Path

import pytest
from support.built_package import build


@pytest.fixture(scope="session")
def changes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build the source package, and return the .changes file that lists it and the binary packages."""
    return build(tmp_path_factory.mktemp("source"), "--source")


@pytest.fixture(scope="session")
def deb(changes: Path) -> Path:
    (found,) = changes.parent.glob("food_*.deb")
    return found
