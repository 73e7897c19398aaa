"""The lab's exception type."""


class LabError(Exception):
    """A lab operation failed. The message names the cause and the remedy."""
