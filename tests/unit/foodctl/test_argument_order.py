"""An option may stand anywhere among a command's positional arguments."""

import argparse

import pytest

from food.foodctl.command_line import parser

PARSER = parser()
OPTIONS = (["--timeout", "7"], ["--timeout=7"], ["-w", "json"])


def commands(command=PARSER, name=()):
    """Yield the name and the positional arguments of each command, except those that run the rest of their line."""
    positionals = command._get_positional_actions()
    if not positionals or positionals[-1].nargs == argparse.REMAINDER:
        return
    if positionals[-1].nargs != argparse.PARSER:
        yield name, command
        return
    for word, subcommand in positionals[-1].choices.items():
        yield from commands(subcommand, (*name, word))


def values(command):
    """Return a different word for each positional argument, and three for one that may be repeated."""
    words = []
    for action in command._get_positional_actions():
        for _ in range(3 if action.nargs in ("*", "+") else 1):
            words.append(next(iter(action.choices)) if action.choices else str(len(words) + 1))
    return words


def test_every_command_takes_an_option_in_every_position():
    names = []
    for name, command in commands():
        words = values(command)
        for option in OPTIONS:
            expected = PARSER.parse_args([*name, *words, *option])
            for position in range(len(words)):
                before, after = [*name, *words[:position], *option], words[position:]
                assert PARSER.parse_args([*before, *after]) == expected
                assert PARSER.parse_args([*before, "--", *after]) == expected
        names.append(" ".join(name))
    assert {"setup", "restart", "member bootstrap", "put", "role grant"} <= {*names}


def test_the_words_after_two_dashes_are_no_options():
    options = PARSER.parse_args(["restart", "n1", "--timeout", "7", "n2", "--", "--yes"])
    assert (options.nodes, options.yes) == (["n1", "n2", "--yes"], False)


@pytest.mark.parametrize(
    ("line", "unknown"),
    [("setup a=1 --no-such b=2 --yes c=3", "--no-such"), ("switchover n1 --timeout 7 n2", "n2")],
)
def test_only_the_wrong_words_are_refused(line, unknown, capsys):
    with pytest.raises(SystemExit, match="2"):
        PARSER.parse_args(line.split())
    assert capsys.readouterr().err.endswith(f"unrecognized arguments: {unknown}\n")


def test_a_witness_line_as_an_argument_gets_the_remedy_and_is_not_repeated(capsys):
    with pytest.raises(SystemExit, match="2"):
        PARSER.parse_args(["witness", "food-witness/w:10001/5c1e"])
    error = capsys.readouterr().err
    assert "run `foodctl witness`, and paste it" in error and "5c1e" not in error
