"""Types for argparse that refuse an empty argument. It usually comes from an unset shell variable."""

import argparse
from pathlib import Path


def not_empty(text: str) -> str:
    """Return an argument that must not select a default by being empty."""
    if not text:
        raise argparse.ArgumentTypeError("the value is empty: give one, or leave the argument out")
    return text


def named_path(text: str) -> Path:
    """Return an argument as a path. An empty one would mean the working directory."""
    return Path(not_empty(text))
