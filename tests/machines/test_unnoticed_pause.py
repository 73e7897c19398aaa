"""Shows that the paused-machine test can fail: a node that cannot read the hardware clock loses a write."""

from machines import pausing
from machines.setups import two_with_power_fencing

from food.guardian.pauses import HARDWARE_CLOCK

SETUP = two_with_power_fencing


def test_a_paused_machine_serves_without_the_others_writes(cluster):
    paused, other = cluster.roles()
    cluster.lab.sh(paused, f"mount --bind /dev/null {HARDWARE_CLOCK}")
    pausing.pause_until_peer_dies(cluster, paused, other)
    assert pausing.read(cluster, paused, timeout_s=300).stdout.strip() == "before"
