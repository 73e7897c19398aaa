"""Text stays text: a terminal gets no control character from a user's data, and a pipe gets the data whole."""

from __future__ import annotations

import argparse
import io
import random
import re
import shlex
import subprocess
import sys
import unicodedata
from unittest.mock import Mock

import pytest
from generators import subcommands
from support import daemons
from support.long import SEED, size
from support.marks import only_long

from food.client.users import ROOT, SHARED
from food.foodctl.command_line import parser
from food.foodctl.data_text import format_value, format_word
from food.foodctl.status import collect

PORT = 21_740
# Control sequences, what their escapes look like, and what separates or replaces a field in some command's output.
CONTROLS = ["\x1b[2J", "\x1b]0;title\x07", "\x9b", "\r", "\b", "\x7f", "\u202e"]
PIECES = [*CONTROLS, "\n", "\t", "\\", "\\n", "\\x1b", "\\x9b", " ", "  ", " = ", ", ", " deleted", "…", "ä", "x" * 61]
BINARY = ["\udc9b", "\udce4", "\udcff"]  # bytes that are not UTF-8, as they arrive in an argument
RESERVED = ["none", "--all"]
# What a command needs to end at once, and to print data. Its positional arguments are generated.
OPTIONS = {
    "get": [[], ["--prefix"]],
    "list": [[], ["--whole"], ["--limit=0"]],
    "watch": [["--after={before}", "--count=1"]],
    "txn": [["--then=get {quoted}"]],
    "bench": [["--clients=1", "--seconds=0.01"]],
    "lock": [["--wait=0"]],
    "member add": [["--timeout=0.2"]],
    "member replace": [["--timeout=0.2"]],
    "user add": [["--no-password"]],
    "user passwd": [["--no-password"]],
}
PRINTING_DATA = {"get", "list", "watch", "txn", "lease show", "backup", "user show"}
COMMANDS = {name: one for name, one in subcommands.commands(parser()) if name and not subcommands.subcommands(one)}


def generate(r, pieces):
    return "".join(r.choices(pieces, k=r.randint(1, 4)))


def as_bytes(text):
    return text.encode("utf-8", "surrogateescape")


def unescape(fields):
    """Return the bytes that a script gets from these fields with `printf %b`."""
    printed = subprocess.check_output(["bash", "-c", r'printf "%b\0" "$@"', "-", *fields])
    return printed.split(b"\0")[:-1]


def fill_store(client, key, value, name):
    """Store a key on a lease, and a user and a role with access to it.

    Return the lease, and the revision before the key's.
    """
    lease = client.grant(3_600)
    revision = client.put(as_bytes(key), as_bytes(value), lease=lease)
    client.change_users("add_role", name)
    client.change_users("grant", name, as_bytes(key), b"", 0)
    client.change_users("add_user", name, b"")
    client.change_users("grant_role", name, name)
    return lease, revision - 1


@pytest.fixture(scope="module")
def node():
    with daemons.serving(1, PORT) as cluster:
        cluster.foodctl("user", "grant-role", SHARED, ROOT, code=0)  # so that `auth enable` locks nobody out
        yield cluster


@pytest.fixture
def foodctl(node, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("food.client.leases.Term.wait", Mock(side_effect=KeyboardInterrupt))  # ends `foodctl lock`
    return node.foodctl


@pytest.fixture
def client(node):
    """Provide a client of the empty store, and empty the store again afterwards."""
    with daemons.client(node) as client:
        yield client
        client.delete_all("")
        if client.users_on():
            client.change_users("disable")
        table = client.users()
        for user in table.users.keys() - {SHARED}:
            client.change_users("delete_user", user)
        for role in table.roles.keys() - {ROOT}:
            client.change_users("delete_role", role)


def command_lines(name, text, lease, before):
    """Yield the command with `text` in every argument that takes text, and with `-` for its file."""
    positionals = [action for action in COMMANDS[name]._actions if not action.option_strings]
    given = {"lease": str(lease), "seconds": "1", "revision": "1", "access": "read"}
    if name == "elect":  # which would wait for the key that exists
        given["key"] = f"{text}/free"
    for options in OPTIONS.get(name, [[]]):
        options = [option.format(quoted=shlex.quote(text), before=before) for option in options]
        for file in {text, "-"} if name in ("backup", "collect") else {text}:
            words = [
                (given | {"file": file}).get(one.dest, text) for one in positionals if one.nargs != argparse.REMAINDER
            ]
            yield [*name.split(), *options, *words]


@pytest.mark.parametrize(
    "name", [pytest.param(name, marks=() if name in PRINTING_DATA else only_long) for name in COMMANDS]
)
def test_no_command_sends_control_characters_to_a_terminal(foodctl, client, monkeypatch, name):
    monkeypatch.setenv("NO_COLOR", "1")
    monkeypatch.setattr(sys, "stdin", None)
    monkeypatch.setattr(collect, "collect", list)  # this machine's logs
    r = random.Random(f"{SEED} {name}")
    text = "".join(["k", *r.sample(CONTROLS, len(CONTROLS)), generate(r, PIECES[:-1])])
    lease, before = fill_store(client, text, text + generate(r, PIECES + BINARY), text)
    for words in command_lines(name, text, lease, before):
        for output in ("text", "json"):
            result = foodctl("--output", output, *words, is_terminal=True)
            shown = set(result.out + result.err) - {"\n", "\t"}
            assert not [one for one in shown if unicodedata.category(one) in ("Cc", "Cf", "Cs")], (words, result)


@pytest.mark.parametrize("case", [*RESERVED, "binary", *range(size(3, 40, 40))])
def test_a_script_can_restore_the_data_from_every_piped_output(foodctl, client, case):
    r = random.Random(f"{SEED} {case}")
    key, value = (generate(r, PIECES + BINARY) for _ in range(2))
    name = generate(r, PIECES[:-1])
    if case in RESERVED:
        key = value = name = case
    if case == "binary":
        key, value = key + "".join(BINARY), value + "".join(BINARY)
    lease, before = fill_store(client, key, value, name)
    word, rest = r"([^ \n]+)", r"([^\n]+)"
    readers = [
        (["get", "--prefix", "--", key], rf"{rest}\n{rest}", [key, value]),
        (["list"], rf"KEY +REVISION +VALUE\n{word} +\d+ +{rest}", [key, value]),
        (["list", "--keys-only"], rf"KEY +REVISION\n{word} +\d+", [key]),
        (["watch", f"--after={before}", "--count=1"], rf"\d+  {word} = {rest}", [key, value]),
        (["txn", f"--then=get {shlex.quote(key)}"], rf".*\nkey {word}, value {rest}, revision \d+", [key, value]),
        (["lease", "show", lease], rf".*\n{rest}", [key]),
        (["lock", "--", f"{key}/free"], rf"{word}: held, token \d+", [f"{key}/free"]),
        (["user", "list"], rf"(?:shared .*\n)?{word}  {word}(?:\nshared .*)?", [name, name]),
        (["user", "show", "--", name], rf"roles +(?!none\n){word}\n.*\n.*\nmay +read (?!--all){word}", [name, key]),
        (["role", "list"], rf"(?:root\n)?{word}(?:\nroot)?", [name]),
        (["role", "show", "--", name], rf"read (?!--all){word}", [key]),
    ]
    assert foodctl("get", "--", key).out == value
    for words, pattern, expected in readers:
        result = foodctl(*words, code=0)
        found = re.fullmatch(f"{pattern}\n", result.out)
        assert found, (words, result)
        assert unescape(found.groups()) == [*map(as_bytes, expected)], (words, result)


@pytest.mark.parametrize("encoding", ["utf-8", "latin-1", "ascii"])
def test_different_data_never_prints_alike_in_any_locale(monkeypatch, encoding):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), encoding))
    pieces = ["", "\0", "€", "\\xe4", "\\u20ac", *PIECES, *BINARY]
    data = {as_bytes(first + second) for first in pieces for second in pieces}
    for formatter in (format_value, format_word):
        assert len({formatter(one).strip().encode(encoding) for one in data}) == len(data)


def test_get_keeps_a_values_lines_on_a_terminal(foodctl, client):
    client.put("k", "one\n\ttwo\x1b[2J")
    assert foodctl("get", "k", is_terminal=True).out == "one\n\ttwo\\x1b[2J\n"


# --- An empty text never means everything ---


@pytest.mark.parametrize(
    "line, remedy",
    [
        ("del --prefix ''", "--all"),
        ("del", "--all"),
        ("del --prefix k --all", "--all"),
        ("get --prefix ''", "--all"),
        ("list ''", "--all"),
        ("watch '' --count 0", "--all"),
        ("role grant app read '' --prefix", "--all"),
        ("role grant app read '' --from-key", "--all"),
        ("role grant app read '' --to z", "--all"),
        ("restore --replace --yes --without '' backup", "leave"),
        ("check-backup --without '' backup", "leave"),
    ],
)
def test_an_empty_prefix_is_refused(foodctl, client, line, remedy):
    fill_store(client, "k", "v", "app")
    foodctl("backup", "backup", code=0)
    users = client.users()
    refused = foodctl(*shlex.split(line), code=2)
    assert remedy in refused.err and not refused.out
    assert (client.count(), client.users()) == (1, users)


@pytest.mark.parametrize("all_keys", [["--all"], ["--prefix", "", "--all"]])
def test_all_selects_every_key(foodctl, client, all_keys):
    first, *_ = [client.put(key, "v") for key in (b"\0", b"k", b"\xff")]
    assert len(foodctl("get", *all_keys, "-w", "json").json()) == 3
    assert foodctl("list", "--all", "--count").out == "3\n"
    assert len(foodctl("watch", "--all", f"--after={first - 1}", "--count=3").out.splitlines()) == 3
    foodctl("role", "add", "app")
    foodctl("role", "grant", "app", "read", *all_keys, code=0)
    assert foodctl("role", "show", "app").out == "read --all\n"
    foodctl("role", "revoke", "app", *all_keys, code=0)
    assert client.users().roles["app"] == []
    assert foodctl("del", *all_keys, "-w", "json").json() == {"deleted": 3}
