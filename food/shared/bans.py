"""Tells a ban from the promoted role that is meant from one that was forgotten."""


def is_meant(constraint_id: str) -> bool:
    """As deploy/recipes/third-machine.pcs.sh names it."""
    return constraint_id.endswith("-never-leads")
