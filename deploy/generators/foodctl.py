"""Generate foodctl's reference page from its --help texts."""

from __future__ import annotations

import argparse

from food.foodctl.command_line import EXIT_CODES, parser
from generators import markdown
from generators.subcommands import arguments, commands, option_names, subcommands, synopsis

INTRODUCTION = """\
`foodctl` reads and writes keys, and administers the cluster. On a node, or beside `food dev`, it needs no settings. On
other machines it needs [endpoints and a key file](../guides/connect.md).

`foodctl COMMAND --help` and `man foodctl` show the same texts as this page.
[Use food from a shell script](../guides/shell.md) is the introduction, and describes the JSON output.
"""


def argument_list(command: argparse.ArgumentParser, skipped: set[str]) -> str:
    return "\n".join(f"- `{syntax}`: {markdown.from_help(text)}" for syntax, text in arguments(command, skipped))


def reference_page() -> str:
    top = parser()
    blocks = [INTRODUCTION, "## Options of every command", argument_list(top, set())]
    blocks += ["## Exit codes", markdown.code_block(EXIT_CODES.partition("\n")[2], "text")]
    for name, command in commands(top):
        blocks += [f"{'###' if ' ' in name else '##'} foodctl {name}", markdown.from_help(command.description or "")]
        if not subcommands(command):
            blocks += [f"Usage: `foodctl {synopsis(name, command)}`", argument_list(command, option_names(top))]
            blocks += ["Example:", markdown.code_block((command.epilog or "").removeprefix("Example: "), "sh")]
    return markdown.page("foodctl", "foodctl's --help texts", *blocks)
