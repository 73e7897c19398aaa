"""Generate the agent's table of resource parameters, and their reference page."""

from __future__ import annotations

import re

from food.shared.parameters import COMMON, GATEWAY, PARAMETERS, RELOADABLE, RESOURCE, Integer, Parameter, flag
from generators import markdown

AGENT_MODULE = '''\
"""The resource parameters. Do not edit: deploy/dev/generate writes this file from food/shared/parameters.py."""

# ruff: noqa: E501  # one generated line for each parameter
# fmt: off
# Name, type, default, unique, reloadable, short and long description.
PARAMETERS = (
{rows})
RELOADABLE = {reloadable}
GATEWAY = {gateway}
COMMON = {common}
'''
INTRODUCTION = """\
These are the parameters of the resource agent `ocf:food:food`. All of them are optional.
[Change the configuration](../guides/configure.md) shows how to set one, and what food does with an invalid value.

A *reloadable* parameter takes effect while food runs. Changing any other one restarts food on all nodes. If a parameter
is not set on the resource, food takes it from the file that `config` names, or else uses the default.
`man ocf_food_food` and `pcs resource describe ocf:food:food` show the same descriptions.
"""
RESOURCE_PARAMETERS = [parameter for parameter in PARAMETERS if RESOURCE in parameter.sources]


def ocf_type(parameter: Parameter) -> str:
    return "integer" if isinstance(parameter.check, Integer) else "boolean" if parameter.check is flag else "string"


def markdown_description(parameter: Parameter) -> str:
    allowed = parameter.limits.removeprefix("one of ")
    return parameter.description + (f" Allowed: {allowed}." if allowed else "")


def plain_description(parameter: Parameter) -> str:
    """Return the description without Markdown, and with a default that the metadata cannot express."""
    text = re.sub(r"\[(.*?)\]\(.*?\)", r"\1", markdown_description(parameter)).replace("`", "")
    return text + (f" Default: {parameter.if_unset}." if parameter.if_unset else "")


def agent_module() -> str:
    """Return the source of the agent's copy of the table: the agent must not import food."""
    rows = ""
    for p in RESOURCE_PARAMETERS:
        row = (p.name, ocf_type(p), p.default_text(), p.unique, p.reloadable, p.summary, plain_description(p))
        rows += f"    {row!r},\n"
    return AGENT_MODULE.format(rows=rows, reloadable=RELOADABLE, gateway=GATEWAY, common=COMMON)


def reference_page() -> str:
    rows = [
        (f"`{p.name}`", p.default_text() or p.if_unset, "yes" if p.reloadable else "no", markdown.from_help(p.summary))
        for p in RESOURCE_PARAMETERS
    ]
    overview = markdown.table(("parameter", "default", "reloadable", "purpose"), rows)
    sections = (f"## `{p.name}`\n\n{markdown.from_handbook_root(markdown_description(p))}" for p in RESOURCE_PARAMETERS)
    return markdown.page("Resource parameters", "food/shared/parameters.py", INTRODUCTION, overview, *sections)
