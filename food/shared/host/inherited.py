"""The environment variables that would lead a process away from this node's cluster.

Invariant: no tool or child process that works on this node's cluster inherits one. Whoever starts such a process takes
its environment from `node_environment`, and adds any variable that it sets on purpose. The resource agent cannot import
this module, and so removes Pacemaker's variables itself.
"""

from collections.abc import Mapping

ENDPOINTS_VARIABLE = "FOOD_ENDPOINTS"
KEY_FILE_VARIABLE = "FOOD_KEY_FILE"
# With one of these, Pacemaker's `cib_new` opens a shadow copy, a file or another host's CIB.
OTHER_CIB_VARIABLES = ("CIB_shadow", "CIB_file", "CIB_port")
# The other CIB_ variables configure those connections, or name the user for Pacemaker's ACLs. crm_attribute takes its
# resource and its node from OCF_ variables.
PACEMAKER_PREFIXES = ("CIB_", "OCF_")


def node_environment(source: Mapping[str, str]) -> dict[str, str]:
    """Return `source` without the variables that select another store, CIB, resource, node or user."""
    return {
        name: value
        for name, value in source.items()
        if name not in (ENDPOINTS_VARIABLE, KEY_FILE_VARIABLE) and not name.startswith(PACEMAKER_PREFIXES)
    }


def require_live_cib(command: str, variables: Mapping[str, str]) -> None:
    """Raise ValueError if an operator's variables select another CIB than the live one.

    Ignoring them would change or judge the live cluster, while the operator believes that it is a copy.
    """
    for name in OTHER_CIB_VARIABLES:
        if name in variables:
            raise ValueError(
                f"{name} is set to {variables[name]!r}, but {command} works only on this node's live cluster:"
                f" run `unset {name}` first"
            )
