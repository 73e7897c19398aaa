"""Two real daemons whose nodes were renamed: what foodctl shows, and whether the commands that it names work."""

from __future__ import annotations

import json
import re

import pytest
from support.daemons import Cluster, client, wait_for_same_state
from support.waiting import eventually

from food.foodctl.command_line import main

PORT = 19_870
NEW = {"n1": "N1.Example.org", "n2": "N2.Example.org"}


def rename(cluster: Cluster) -> None:
    for node in cluster:
        node.kill()
        node.name = NEW[node.name]
    cluster.addresses = {node.name: node.address for node in cluster}
    cluster.nodes = {node.name: node for node in cluster}
    for node in cluster:
        node.start()


def test_renamed_nodes_count_once_and_the_suggested_commands_clean_up(capsys: pytest.CaptureFixture[str]) -> None:
    def foodctl(*words: str) -> str:
        main(["--endpoints", ",".join(cluster.endpoints), "--timeout", "60", *words])
        return capsys.readouterr().out

    def follow(former: str) -> None:
        """Run the commands that `check` suggests for this node."""
        parts = foodctl("check").partition(" | ")[0].split("; ")
        advice = next(part for part in parts if f"is listed as {former}," in part and "member remove" in part)
        for command in re.findall(r"foodctl (member \w+ [\w.]+)", advice):
            assert foodctl(*command.split()).startswith("member list ")

    first, second = NEW.values()
    with Cluster(2, PORT) as cluster:
        cluster.promote("n1")
        wait_for_same_state(cluster)
        rename(cluster)
        cluster.promote(first)
        advice = [
            f"{first} is listed as n1, its former name: move the role away, foodctl member remove n1, then "
            f"foodctl member add {first}",
            f"{second} is listed as n2, its former name: foodctl member remove n2, then foodctl member add {second}",
        ]
        obstacles = [
            f"losing {first} would stop writes: {second} cannot continue alone while it is listed as n2, its "
            "former name",
            f"losing {second} would stop writes: {first} cannot continue alone while it is listed as n1, its "
            "former name",
        ]
        line = "; ".join([f"FOOD WARNING - {first} is primary, 2 of 2 in sync", *advice, *obstacles])
        eventually("check says so", lambda: foodctl("check").startswith(f"{line} | members=2 in_sync=2 "))
        assert cluster[first].request("status")["status"].endswith("; ".join(["2 of 2 in sync", *advice]))
        rows = json.loads(foodctl("--output", "json", "status"))["members"]
        assert [(row["node"], row["role"], row["votes"], row["in_sync"]) for row in rows] == [
            (first, "primary", True, True),
            (second, "backup", True, True),
        ]
        shown = foodctl("status")
        assert len(shown.split("\n\n")[1].splitlines()) == 3 and all(f"\n{text}.\n" in shown for text in advice), shown

        follow("n2")
        cluster[first].request("demote")
        cluster.promote(second)
        eventually(
            "the former primary is named", lambda: "is listed as n1, its former name: foodctl" in foodctl("check")
        )
        follow("n1")
        tidy = f"FOOD OK - {second} is primary, 2 of 2 in sync | "
        eventually("nothing is left over", lambda: foodctl("check").startswith(tidy))
        with client(cluster) as food:
            food.put("lamp", "on")
