"""Walk foodctl's argparse parsers, for the man page, the completion and the reference page."""

from __future__ import annotations

import argparse
from collections.abc import Iterator


def subcommands(command: argparse.ArgumentParser) -> dict[str, argparse.ArgumentParser]:
    """Return the parsers of a command's direct subcommands, each under its own name only."""
    actions = (action for action in command._actions if isinstance(action, argparse._SubParsersAction))
    parsers = (found for action in actions for found in action.choices.values())
    return {found.prog.rpartition(" ")[2]: found for found in parsers}


def commands(top: argparse.ArgumentParser, name: str = "") -> Iterator[tuple[str, argparse.ArgumentParser]]:
    """Yield every command and subcommand with its full name, such as "member" and "member add"."""
    for word, command in subcommands(top).items():
        yield f"{name}{word}", command
        yield from commands(command, f"{name}{word} ")


def synopsis(name: str, command: argparse.ArgumentParser) -> str:
    """Return a command's name, followed by its positional arguments."""
    formatter = argparse.HelpFormatter(command.prog)
    arguments = [formatter._format_args(action, action.dest) for action in command._get_positional_actions()]
    return " ".join([name, *arguments])


def option_names(command: argparse.ArgumentParser) -> set[str]:
    return {option for action in command._actions for option in action.option_strings}


def arguments(command: argparse.ArgumentParser, skipped: set[str]) -> Iterator[tuple[str, str]]:
    """Yield the syntax and the help text of each documented argument, except for the options in `skipped`."""
    formatter = argparse.HelpFormatter(command.prog)
    for action in command._actions:
        if action.help not in (None, argparse.SUPPRESS) and not skipped & {*action.option_strings}:
            syntax = formatter._format_action_invocation(action)
            if action.option_strings and action.nargs != 0:  # before Python 3.13, each name has the value
                syntax = f"{', '.join(action.option_strings)} {formatter._format_args(action, action.dest.upper())}"
            yield syntax, formatter._expand_help(action)
