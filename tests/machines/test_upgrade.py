"""Two machines with food 0.3.0, which is upgraded by package while it runs."""

import functools
import subprocess
import time

from machines import image
from machines.setups import two_with_power_fencing

SETUP = functools.partial(two_with_power_fencing, commit="adb15033")


def test_the_package_is_upgraded_while_food_runs(cluster):
    """Follow the steps of upgrade.md."""
    primary, _ = cluster.roles()
    package, before = image.package(), cluster.status(primary)["self"]["version"]
    with cluster.writing() as load:
        began = time.monotonic()
        for node in cluster.hosts:
            subprocess.run(
                cluster.lab.argv(node, ["sh", "-c", "cat >food.deb"]), input=package.read_bytes(), check=True
            )
            cluster.lab.sh(node, "apt install --yes ./food.deb")
        cluster.operator("foodctl", "restart", "--yes")
    cluster.assert_undisturbed(began)
    assert before not in {cluster.status(node)["self"]["version"] for node in cluster.hosts}
    assert all(write.outcome == "ack" for write in load.history().writes)
