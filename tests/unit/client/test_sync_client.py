"""Tests that the blocking client matches what deploy/sync-client generates from the asyncio client."""

from __future__ import annotations

import runpy
from typing import Any

import pytest
from support.paths import ROOT

pytestmark = pytest.mark.quick

SCRIPT: dict[str, Any] = runpy.run_path(str(ROOT / "deploy/sync-client"))


@pytest.mark.parametrize("module", SCRIPT["MODULES"])
def test_generated_module_is_up_to_date(module: str) -> None:
    assert (ROOT / f"food/client/{module}.py").read_text() == SCRIPT["generate"](module), "run deploy/sync-client"
