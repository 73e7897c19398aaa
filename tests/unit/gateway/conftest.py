import pytest
from support.waiting import HOUR_S

from food.gateway import scheduler


@pytest.fixture(autouse=True)
def endless_slice(monkeypatch):
    """Keep a busy machine from moving calls into later iterations of the event loop."""
    monkeypatch.setattr(scheduler, "SLICE_S", HOUR_S)
