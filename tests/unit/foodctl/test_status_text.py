"""Tests for the text of `foodctl status` (food/foodctl/status_text.py)."""

import pytest

from food import __version__
from food.client.status import Status
from food.foodctl.status_text import describe


@pytest.mark.parametrize("running", [__version__, "0.0.1", None])
@pytest.mark.parametrize("endpoint", ["/run/food/food/client.sock", "10.0.0.1:10001"])
def test_the_installed_version_is_named_only_if_the_local_daemon_runs_another(endpoint, running):
    text = describe(Status(None, {endpoint: {"node": "n1", "self": {"version": running}}}))
    is_outdated = endpoint.startswith("/") and running != __version__
    assert (__version__ in text) == is_outdated
    assert ("0.0.1" in text) == (is_outdated and running is not None)
