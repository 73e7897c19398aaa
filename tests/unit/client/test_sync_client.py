"""Tests that the blocking client matches what deploy/dev/generate generates from the asyncio client."""

from __future__ import annotations

import pytest
from generators import blocking_client
from support.paths import ROOT

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("module", blocking_client.MODULES)
def test_generated_module_is_up_to_date(module: str) -> None:
    generated = blocking_client.generate(module)
    assert (ROOT / f"food/client/{module}.py").read_text() == generated, "run deploy/dev/generate"
