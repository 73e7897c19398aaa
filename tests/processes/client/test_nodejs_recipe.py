"""Runs deploy/recipes/nodejs-client.js against real daemons. `tests/run --release` installs its npm packages."""

from __future__ import annotations

import os
import subprocess

from support.daemons import Cluster, client, promote_best
from support.marks import only_release
from support.paths import ROOT
from support.waiting import HANG_TIMEOUT_S

pytestmark = only_release

RECIPE = ROOT / "deploy/recipes/nodejs-client.js"
PORT = 20_050


def start_recipe(cluster: Cluster) -> subprocess.Popen[str]:
    environment = os.environ | {"NODE_PATH": str(ROOT / ".venv" / "node_modules")}
    argv = ["node", str(RECIPE), str(cluster.key_file), *cluster.endpoints]
    return subprocess.Popen(argv, env=environment, stdout=subprocess.PIPE, text=True)


def test_the_client_finds_the_primary_and_executes_each_write_once() -> None:
    with Cluster(3, PORT) as cluster:
        cluster.promote("n2")  # so the client's first guess is a backup node
        with client(cluster) as food:
            before = food.put("lamp", "unknown")
            with start_recipe(cluster) as program:
                assert program.communicate(timeout=HANG_TIMEOUT_S)[0] == f"off at revision {before + 2}\n"

            cluster["n2"].kill()
            with start_recipe(cluster) as program:
                promote_best(cluster)
                assert program.communicate(timeout=HANG_TIMEOUT_S)[0] == f"off at revision {before + 4}\n"
            assert food.revision() == before + 4
