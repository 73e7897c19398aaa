"""Shows that the paused-machine test can fail: a release that did not read the hardware clock loses a write."""

import functools

from machines import pausing
from machines.setups import two_with_power_fencing

SETUP = functools.partial(two_with_power_fencing, commit="5bac40c")


def test_a_paused_machine_serves_without_the_others_writes(cluster):
    paused, other = cluster.roles()
    pausing.pause_until_peer_dies(cluster, paused, other)
    assert pausing.read(cluster, paused, timeout_s=300).stdout.strip() == "before"
