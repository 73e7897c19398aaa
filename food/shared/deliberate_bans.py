"""Distinguish deliberate bans of the Promoted role from leftover ones."""


def is_deliberate_ban(constraint_id: str) -> bool:
    """Return whether a constraint's ID marks an intended ban, as in deploy/recipes/third-machine.pcs.sh."""
    return constraint_id.endswith("-never-leads")
