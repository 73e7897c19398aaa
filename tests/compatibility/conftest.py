"""Setup for the compatibility tests."""

import functools

import pytest


@pytest.fixture(scope="module", autouse=True)
def cached_parser():
    """Build foodctl's parser once, because that takes longer than most commands."""
    from food.foodctl import command_line

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(command_line, "parser", functools.cache(command_line.parser))
        yield
