"""Generate foodctl's reference page from its --help texts."""

from __future__ import annotations

import argparse

from food.foodctl.command_line import EXIT_CODES, parser
from generators import markdown
from generators.subcommands import arguments, commands, option_names, subcommands, synopsis

INTRODUCTION = """\
`foodctl` reads and writes keys, and administers the cluster. It needs no settings on a cluster node, or on a machine
that runs `food dev`. Elsewhere, it needs [endpoints and a key file](../guides/applications.md#connect-a-client).

`foodctl COMMAND --help` and `man foodctl` show the same texts, with more examples.
[Use food from a shell script](../guides/applications.md#use-food-from-a-shell-script) is the introduction, and
describes the JSON output.
"""
# A longer help text that an earlier command has, too, is replaced with a link to that command.
REPEATED_CHARS_MAX = 75


def argument_list(name: str, command: argparse.ArgumentParser, skipped: set[str], first_use: dict[str, str]) -> str:
    """Return a list of a command's arguments.

    `first_use` records which command first had each help text, both overall and among the subcommands of one command.
    """
    items = []
    for syntax, text in arguments(command, skipped):
        first_sibling = first_use.setdefault(f"{name.partition(' ')[0]}: {text}", name)
        if first_sibling != name and not syntax.startswith("-"):
            continue  # the usage line names this positional argument, and a subcommand above has described it
        first = first_use.setdefault(text, name)
        if first != name and len(text) > REPEATED_CHARS_MAX:
            items.append(f"- `{syntax}`: as in [`{first}`](#foodctl-{first.replace(' ', '-')})")
        else:
            items.append(f"- `{syntax}`: {markdown.from_help(text)}")
    return "\n".join(items)


def reference_page() -> str:
    top = parser()
    first_use: dict[str, str] = {}
    blocks = [INTRODUCTION, "## Options of every command", argument_list("", top, set(), {})]
    blocks += ["## Exit codes", markdown.code_block(EXIT_CODES.partition("\n")[2], "text")]
    for name, command in commands(top):
        blocks += [f"{'###' if ' ' in name else '##'} foodctl {name}", markdown.from_help(command.description or "")]
        if subcommands(command):
            continue
        usage, example = synopsis(name, command), (command.epilog or "").removeprefix("Example: ")
        if usage != name:
            blocks.append(f"Usage: `foodctl {usage}`")
        blocks.append(argument_list(name, command, option_names(top), first_use))
        if " --" in example or "=" in example:  # without an option or a parameter, the usage line says the same
            blocks.append(markdown.code_block(example, "sh"))
    return markdown.page("foodctl", "foodctl's --help texts", *blocks)
