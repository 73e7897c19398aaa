"""Distinguish deliberate bans of the Promoted role from leftover ones."""


def is_deliberate_ban(constraint_id: str) -> bool:
    """Return whether a Pacemaker constraint is an intended ban of the Promoted role: its ID ends in -never-leads.

    deploy/recipes/third-machine.pcs.sh creates such a ban.
    """
    return constraint_id.endswith("-never-leads")
