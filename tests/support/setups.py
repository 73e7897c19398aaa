"""The setups from which the random tests draw. Those that the README recommends come first, and most often."""

from __future__ import annotations

from typing import NamedTuple

TAKEOVER_MS = 1_000


class Setup(NamedTuple):
    name: str
    nodes: int
    has_witness: bool
    has_takeover: bool


TAKEOVER_PAIR = Setup("takeover-two", nodes=2, has_witness=True, has_takeover=True)
TAKEOVER_THREE = Setup("takeover-three", nodes=3, has_witness=False, has_takeover=True)
WITNESSED_PAIR = Setup("witness", nodes=2, has_witness=True, has_takeover=False)
PAIR = Setup("pair", nodes=2, has_witness=False, has_takeover=False)
THREE = Setup("three", nodes=3, has_witness=False, has_takeover=False)

ROTATION = (TAKEOVER_PAIR, TAKEOVER_THREE, PAIR, TAKEOVER_PAIR, THREE, TAKEOVER_THREE, TAKEOVER_PAIR, WITNESSED_PAIR)
SETUPS = {setup.name: setup for setup in ROTATION}


def setup_for(seed: int) -> Setup:
    return ROTATION[seed % len(ROTATION)]
