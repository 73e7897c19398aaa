"""Tell the operator what the shared key and the group food may do, after a command that enables authentication."""

from __future__ import annotations

from food.client.users import ROOT, SHARED, Users
from food.foodctl.messages import warn

STILL_ROOT = (
    f"the clients' shared key and the group food can still do everything: foodctl user revoke-role {SHARED} {ROOT}"
    " prevents that"
)
NO_LONGER_ROOT = (
    f"the clients' shared key and the group food now have only the roles of the user {SHARED}. If they need full"
    f" access, run foodctl user grant-role {SHARED} {ROOT} as root on a node"
)


def report_shared_user(before: Users, after: Users) -> None:
    """Warn if the built-in user has just lost its full access, or has kept it without an operator's grant."""
    if after.is_shared_root_by_default:
        warn(STILL_ROOT)
    elif not before.enabled and not after.is_shared_granted_root:
        warn(NO_LONGER_ROOT)
