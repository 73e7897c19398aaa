"""Distinguish deliberate bans of the Promoted role from leftover ones."""


def is_deliberate_ban(constraint_id: str) -> bool:
    """As deploy/recipes/third-machine.pcs.sh names it."""
    return constraint_id.endswith("-never-leads")
