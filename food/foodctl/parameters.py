"""Resolve a resource's parameters from all their sources, as the agent and the guardian do.

In increasing precedence: the configuration file, the resource's attributes, its `args`. With external=true, the systemd
unit's options replace `args`. A test compares the result with the guardian's, which foodctl does not import.
"""

from __future__ import annotations

import shlex
import xml.etree.ElementTree as ElementTree
from collections.abc import Mapping

from food.shared.files.text_file import CONFIG_BYTES_MAX, UnreadableFile, read_bytes, read_text
from food.shared.unit_options import read_options

CIB_BYTES_MAX = 16 * 1024 * 1024
YES = ("true", "yes", "on", "1")


def read_clones(path: str) -> dict[str, dict[str, str]]:
    """Return the parameters of each food resource in a CIB file, by resource ID, or raise UnreadableFile."""
    try:
        cib = ElementTree.fromstring(read_bytes(path, CIB_BYTES_MAX)[0])
    except ElementTree.ParseError as error:
        raise UnreadableFile(f"the CIB file is not XML: {error}") from None
    return {
        resource.get("id", ""): {
            pair.get("name", ""): pair.get("value", "") for pair in resource.iterfind("instance_attributes/nvpair")
        }
        for resource in cib.iterfind(".//primitive[@provider='food'][@type='food']")
    }


def is_external(parameters: Mapping[str, str]) -> bool:
    return parameters.get("external", "").strip().lower() in YES


def on_command_line(resource: str, parameters: Mapping[str, str]) -> dict[str, str]:
    """Return a resource's parameters merged with its extra command-line options, without empty values.

    The options come from the `args` parameter or, with external=true, from the systemd unit, and take precedence. The
    configuration file is not read. Raise ValueError if the options cannot be read or parsed.
    """
    found = {name: value.strip() for name, value in parameters.items()}
    arguments = iter(shlex.split(read_options(resource) if is_external(found) else found.get("args", "")))
    for argument in arguments:
        option, joined, value = argument.partition("=")
        found[option.removeprefix("--").replace("-", "_")] = value if joined else next(arguments, "")
    return {name: value for name, value in found.items() if value}


def in_effect(resource: str, parameters: Mapping[str, str]) -> dict[str, str]:
    """Return a resource's effective parameters, including those of its configuration file. May raise ValueError."""
    given = on_command_line(resource, parameters)
    return _read_config(given["config"]) | given if "config" in given else given


def _read_config(path: str) -> dict[str, str]:
    import tomllib  # takes 10 ms, which most commands need not spend

    try:
        found = tomllib.loads(read_text(path, CONFIG_BYTES_MAX))
    except (ValueError, RecursionError) as error:
        raise UnreadableFile(f"configuration file {path} cannot be read: {error}") from None
    return {name: str(value) for name, value in found.items() if value != ""}
