"""The search and the simulator cite every excuse, and no other."""

import re

import pytest
from support.paths import ROOT

from simulator.excuses import Excuse

pytestmark = pytest.mark.quick


def test_the_oracles_cite_exactly_these_excuses():
    paths = [*(ROOT / "tests/search").glob("*.py"), *(ROOT / "tests/simulator").glob("*.py")]
    cited = {name for path in paths for name in re.findall(r"\bExcuse\.([A-Z_]+)\b", path.read_text())}
    assert cited == {excuse.name for excuse in Excuse}
