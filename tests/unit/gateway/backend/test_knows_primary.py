"""When a draining gateway waits for a primary (protocol.md, G4)."""

from types import SimpleNamespace

import pytest

from food.client.discovery import PrimaryFinder
from food.gateway.backend.fast_channel import FastChannel

OWN, PEER = "/run/food/food/client.sock", "10.0.0.2:10001"
LEADS = {"role": "primary", "epoch": 1}


def knows_primary(finder):
    return FastChannel.knows_primary.fget(SimpleNamespace(_own=OWN, _sockets=SimpleNamespace(finder=finder)))


@pytest.mark.parametrize(("primary", "may_be_busy"), [(OWN, False), (PEER, True)])
def test_a_silent_primary_counts_only_if_it_is_not_the_daemon_that_is_stopping(primary, may_be_busy):
    finder = PrimaryFinder([OWN, PEER])
    finder.on_info(primary, LEADS, 0.0)
    assert knows_primary(finder)
    assert finder.probes(1.0) and knows_primary(finder) is may_be_busy
    finder.on_info(primary, LEADS, 1.1)
    assert knows_primary(finder)


def test_a_former_primary_that_its_peer_still_names_does_not_count():
    finder = PrimaryFinder([OWN, PEER])
    assert finder.probes(0.0)
    finder.on_refused(PEER, "10.0.0.1:10001", "n2 is not the primary", 0.1)
    assert finder.target and not knows_primary(finder)
