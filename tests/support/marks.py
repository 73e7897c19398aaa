"""Marks for the tests that the plain run leaves out, which tests/conftest.py deselects, and for their order."""

from __future__ import annotations

import pytest
from support.long import LONG

only_long = pytest.mark.long  # it repeats a kind of fault that the plain run has, or it takes too long for that
plain_cases = pytest.mark.plain_cases  # takes a count: all later cases of a parametrized test are only_long
only_release = pytest.mark.release  # it takes too long even for --long
# For a file whose long variants need most of a processor. They run after all other stages.
alone_if_long = [pytest.mark.alone] if LONG else []
