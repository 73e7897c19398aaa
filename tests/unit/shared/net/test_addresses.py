"""Tests for recognizing numeric and loopback addresses."""

from __future__ import annotations

import pytest

from food.shared.net.addresses import is_loopback, is_numeric_address


@pytest.mark.parametrize(
    ("text", "numeric", "loopback"),
    [
        ("10.0.0.1", True, False),
        ("127.9.9.9", True, True),
        ("::1", True, True),
        ("fe80::1", True, False),
        ("::", True, False),
        ("n1", False, False),
        ("localhost", False, False),
        ("10.0.0", False, False),
        ("1.2.3.4\0", False, False),
        ("", False, False),
    ],
)
def test_addresses(text: str, numeric: bool, loopback: bool) -> None:
    assert (is_numeric_address(text), is_loopback(text)) == (numeric, loopback)
