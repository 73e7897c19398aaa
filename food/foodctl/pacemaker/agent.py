"""Run the installed resource agent, without Pacemaker."""

from __future__ import annotations

from food.pacemaker import cli
from food.pacemaker.cib import Resource
from food.shared.security.witness_file import SKIP_WITNESS_VARIABLE

AGENT = "/usr/lib/ocf/resource.d/food/food"


def validate(resource: Resource) -> None:
    """Raise ValueError with the agent's reason unless the resource's parameters and files are valid on this node.

    The witness file is left out. food starts without it, so it must not block a restart or another change.
    """
    variables = [f"OCF_RESKEY_{name}={value}" for name, value in resource.parameters.items()]
    variables += [f"OCF_RESOURCE_INSTANCE={resource.id}", "OCF_EXIT_REASON_PREFIX=food: "]
    variables += ["OCF_CHECK_LEVEL=10", f"{SKIP_WITNESS_VARIABLE}=1"]
    try:
        cli.run("env", *variables, AGENT, "validate-all")
    except cli.CliFailed as error:
        raise ValueError(str(error).removeprefix("env: food: ")) from None
