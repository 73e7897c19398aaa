"""The ID that food's resource has unless the operator chooses another."""

DEFAULT_RESOURCE = "food"
