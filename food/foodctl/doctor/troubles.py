"""Findings for what food itself says is amiss, in the food-state of any node."""

from __future__ import annotations

from collections.abc import Iterator

from food.client.status import WRITES
from food.foodctl.doctor import installation
from food.foodctl.doctor.facts import Facts, Food
from food.foodctl.doctor.finding import DANGER, WARNING, Finding

# By the kind of trouble, for those whose texts name no remedy.
REMEDIES = {
    "quota": ("Delete keys, or raise quota_mib. See how full it is", "foodctl --id {} status"),
    "import": (
        "Wait for `foodctl restore`. If that has ended, run it again. See how far it is",
        "foodctl --id {} status",
    ),
    "space": ("Make room on the file system of data_dir on that node", ""),
    "inodes": ("Delete files on that file system; `df -i` counts them", ""),
    "differs": ("See States that differ in the handbook, and compare", "foodctl --id {} status"),
}
OTHERWISE = ("The handbook's page on monitoring says what to do. See all nodes", "foodctl --id {} status")


def examine(facts: Facts, food: Food) -> Iterator[Finding]:
    name = food.resource.id
    for node, trouble in food.troubles:
        if installation.SECRET_CHANGED in trouble.text:
            remedy, command = installation.read_secret_again(facts, food.resource)
        else:
            remedy, command = REMEDIES.get(trouble.kind, OTHERWISE)
            command = command.format(name)
        text = f"{name} on {node} says: {trouble.text.rstrip('.')}"
        yield Finding(DANGER if trouble.kind == WRITES else WARNING, "trouble", text, remedy, command)
