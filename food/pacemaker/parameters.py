"""Resolve a resource's parameters from all their sources, as the agent and the guardian do.

In increasing precedence: the configuration file, the resource's attributes, its `args`. With external=true, the systemd
unit's options replace `args`.

Invariant: only the guardian's parser (food/shared/parameters.py) interprets a value, so foodctl never acts on
one that the nodes reject.
"""

from __future__ import annotations

import shlex
import xml.etree.ElementTree as ElementTree
from collections.abc import Mapping
from typing import NamedTuple

from food.pacemaker.cib import Resource
from food.shared.files.text_file import UnreadableFile, read_bytes
from food.shared.parameter_files import LastGoodValues, read_config_file
from food.shared.parameters import BY_NAME, GATEWAY, YES, InvalidParameter, format_value, parse_arguments
from food.shared.unit_options import read_options

CIB_BYTES_MAX = 16 * 1024 * 1024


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
    options, _ = parse_arguments(shlex.split(read_options(resource) if is_external(found) else found.get("args", "")))
    return {name: value for name, value in (found | options).items() if value}


def normalized(name: str, raw: object) -> str:
    """Return the canonical spelling of a parameter's value, or "" if it is empty. Raises InvalidParameter."""
    return "" if raw == "" else format_value(BY_NAME[name].parse(raw))


class Resolved(NamedTuple):
    """The parameters that are set, in their canonical spelling, and the settings that food rejects."""

    values: dict[str, str]
    replaced: list[ValueError]  # food uses this node's last good values instead, and `values` has those
    fatal: list[ValueError]  # food would not start, and `values` lacks these settings


def resolve(resource: str, parameters: Mapping[str, str]) -> Resolved:
    """Return a resource's effective parameters on this node, including those of its configuration file."""
    result = Resolved({}, [], [])
    try:
        given = on_command_line(resource, parameters)
    except ValueError as error:
        result.fatal.append(error)
        given = {name: value.strip() for name, value in parameters.items()}
    gateway_set = None  # the substitute for all of the gateway's parameters, if one is invalid
    for name, raw in {**_read_config(resource, given, result), **given}.items():
        try:
            value = normalized(name, raw) if name in BY_NAME else str(raw)
        except InvalidParameter as error:
            last_good = _last_good(resource, given) if BY_NAME[name].reloadable else None
            (result.replaced if last_good else result.fatal).append(error)
            value = format_value(last_good.substitute(BY_NAME[name])) if last_good else ""
            if last_good and name in GATEWAY:
                gateway_set = last_good.read_gateway_set()
        if value:
            result.values[name] = value
    for name in GATEWAY if gateway_set is not None else ():
        result.values.pop(name, None)
        if gateway_set and gateway_set[name] != BY_NAME[name].default:
            result.values[name] = format_value(gateway_set[name])
    return result


def parameters_of(resource: Resource) -> dict[str, str]:
    """Return the resource's effective parameters, including `args`, the unit's options and the configuration file."""
    return resolve(resource.id, resource.parameters).values  # the node attribute food-state reports the errors


def in_effect(resource: str, parameters: Mapping[str, str]) -> dict[str, str]:
    """Return the values of `resolve`, or raise ValueError if food would not start with these parameters."""
    result = resolve(resource, parameters)
    if result.fatal:
        raise result.fatal[0]
    return result.values


def _read_config(resource: str, given: Mapping[str, str], result: Resolved) -> Mapping[str, object]:
    """Return the configuration file's content, or else its last good content. Add any error to `result`."""
    try:
        return read_config_file(given.get("config"))
    except InvalidParameter as error:
        last_good = _last_good(resource, given)
        content = last_good.config_substitute if last_good else None
        (result.fatal if content is None else result.replaced).append(error)
        return content or {}


def _last_good(resource: str, given: Mapping[str, str]) -> LastGoodValues | None:
    try:
        return LastGoodValues({**given, "id": resource})
    except InvalidParameter:  # they are stored beside data_dir, which is invalid
        return None
