"""Marks for the tests that the plain run leaves out. tests/conftest.py deselects them."""

from __future__ import annotations

import pytest

only_long = pytest.mark.long  # it repeats a kind of fault that the plain run has, or it takes too long for that
only_release = pytest.mark.release  # it takes too long even for --long
