"""Find the pcs commands that food prints or documents.

Every text file of the product and every page is searched, so moving a command does not hide it. Each part that is only
known at run time, such as a field of an f-string or a shell variable, becomes VARIABLE.
"""

from __future__ import annotations

import ast
import dataclasses
import functools
import itertools
import re
import shlex
from collections.abc import Iterator
from pathlib import Path

from support.misconfigurations import recorded
from support.paths import ROOT

from food.pacemaker import commands as doctor
from food.pacemaker.cib import Cib

Words = tuple[str, ...]  # the arguments after `pcs`

VARIABLE = "…"
GROUPS = (
    "acl|alert|booth|cib|client|cluster|config|constraint|dr|host|node|pcsd|property|qdevice|quorum|resource|status"
    "|stonith|tag"
)
# In prose, only one of pcs's own words tells a command from a sentence about pcs. In code, any word starts a command.
START = re.compile(
    rf"(?<![\w.-])pcs(?=\s+(?:(?:{GROUPS})\b|-f |--[a-z]))|(?:(?<=`)|(?<=\$\()|(?<=\d# )|(?<=&& ))pcs(?= +[a-z])"
)
SUBSTITUTION = re.compile(r"\{\{.*?\}\}|\$?\{[\w.]*\}|\$\((?!pcs )[^()]*\)|\$\w+")
# A quoted part, or any character that ends neither a shell command nor a clause.
ARGUMENTS = re.compile(r"""(?:(?<=[ =])(?:'[^'\n]*'|"[^"\n]*")|(?![,.:](?:[\s"']|$)| #| \d>)[^\n`;&|<>()"'])*""")
CONNECTIVES = {"and", "before", "first", "for", "if", "in", "on", "or", "then", "to", "when", "with"}


def commands_in_text(text: str) -> Iterator[Words]:
    """Yield the commands in prose, Markdown or a shell script."""
    text = SUBSTITUTION.sub(VARIABLE, re.sub(r"\\\n\s*", " ", text))
    parts = re.split(r"(^ *```.*?^ *```|`[^`]+`)", text, flags=re.M | re.S)
    for part in parts:
        is_inline_code = part.startswith("`") and not part.startswith("```")
        if is_inline_code:
            part = re.sub(r"\s*\n(?:\s*# )?\s*", " ", part)  # it may be wrapped, also within a comment
        for start in START.finditer(part):
            words = shlex.split(ARGUMENTS.match(part, start.end())[0])
            has_connectives = words[:2] in (["constraint", "colocation"], ["constraint", "order"])
            if not is_inline_code and not has_connectives:
                words = list(itertools.takewhile(lambda word: word not in CONNECTIVES, words))
            yield tuple(words)


def commands_in_yaml(text: str) -> Iterator[Words]:
    """Yield the commands in YAML, including folded scalars and Ansible's `argv` lists."""

    def joined(match: re.Match[str]) -> str:
        return "\n" + " ".join(re.sub(r"^\s*- ", "", line).strip() for line in match["body"].splitlines()) + "\n"

    text = SUBSTITUTION.sub(VARIABLE, text)
    text = re.sub(r">[-+]?\n(?P<body>( +)\S.*\n(?:\2.*\n)*)", joined, text)
    text = re.sub(r"argv:\n(?P<body>(?: +- .*\n)+)", joined, text)
    text = re.sub(r"argv: \[([^\]]*)\]", lambda match: re.sub(r",\s+", " ", match[1]), text)
    return commands_in_text(text)


def commands_in_roff(text: str) -> Iterator[Words]:
    return commands_in_text(re.sub(r"\\f[BIRP]|\\&", "", text).replace("\\-", "-").replace("\\(aq", "'"))


class PythonSource:
    """Evaluates the strings of one module, as far as the module itself determines them."""

    def __init__(self, source: str) -> None:
        self.nodes = list(ast.walk(ast.parse(source)))
        self.parents = {child: node for node in self.nodes for child in ast.iter_child_nodes(node)}

    def commands(self, *, include_argv: bool = True) -> Iterator[Words]:
        """Yield the commands in strings and, with `include_argv`, in `pcs(WORD, ...)` and `["pcs", WORD, ...]`."""
        for node in self.nodes:
            match node:
                case ast.Call(ast.Name("pcs"), words) | ast.List([ast.Constant("pcs"), *words]) if include_argv:
                    yield from (sum(choice, ()) for choice in itertools.product(*map(self._arguments, words)))
                case ast.Constant(str()) | ast.JoinedStr() | ast.BinOp(op=ast.Add()):
                    is_docstring = isinstance(self.parents[node], ast.Expr)
                    if not is_docstring and not self._is_fragment(node) and "pcs" in ast.unparse(node):
                        yield from (words for text in self._texts(node) for words in commands_in_text(text))

    def _is_fragment(self, node: ast.AST) -> bool:
        parent = self.parents[node]
        if isinstance(parent, ast.BinOp):
            return isinstance(parent.op, ast.Add)
        return isinstance(parent, ast.JoinedStr)

    def _texts(self, node: ast.expr, resolving: frozenset[str] = frozenset()) -> list[str]:
        """Return every value that a string expression can have."""
        match node:
            case ast.Constant(value):
                return [str(value)]
            case ast.JoinedStr(parts):
                return list(map("".join, itertools.product(*(self._texts(part, resolving) for part in parts))))
            case ast.BinOp(left, ast.Add(), right):
                return self._texts(ast.JoinedStr([left, right]), resolving)
            case ast.FormattedValue(value):
                return self._texts(value, resolving)
            case ast.IfExp(_, first, second):
                return self._texts(first, resolving) + self._texts(second, resolving)
            case ast.Name(name) if name not in resolving:
                values = self._bindings(node)
                return [text for value in values for text in self._texts(value, resolving | {name})] or [VARIABLE]
        return [VARIABLE]

    def _function(self, node: ast.AST) -> ast.AST:
        while not isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.Module):
            node = self.parents[node]
        return node

    def _bindings(self, name: ast.Name) -> Iterator[ast.expr]:
        """Yield what the enclosing function assigns to a name."""
        for node in ast.walk(self._function(name)):
            match node:
                case ast.Assign([ast.Name(name.id)], value):
                    yield value
                case ast.comprehension(ast.Name(name.id), ast.Tuple(values)):
                    yield from values

    def _arguments(self, node: ast.expr) -> list[Words]:
        """Return the possible words for one argument. For `*args`, those are what the function's callers pass."""
        if not isinstance(node, ast.Starred):
            return [(text,) for text in self._texts(node)]
        function = getattr(self._function(node), "name", "")
        calls = [call for call in self.nodes if isinstance(call, ast.Call) and ast.unparse(call.func) == function]
        found = [words for call in calls for words in itertools.product(*map(self._texts, call.args))]
        return found or [(VARIABLE,)]


def doctor_commands() -> Iterator[Words]:
    """Yield what each method of the doctor's command builder returns for sample arguments."""
    cib = Cib(recorded("method=cycle"))
    food, ipmi = (next(one for one in cib.resources if one.id == name) for name in ("food", "ipmi"))
    builder = doctor.Commands(Cib(recorded("no food")), has_pcs=True)
    unset = ("no-quorum-policy", "stop-all-resources", "stonith-watchdog-timeout")
    options = {"stonith-enabled": "true", "maintenance-mode": "false", "priority-fencing-delay": "5s"}
    samples = {
        "option": [*options.items(), *((name, "") for name in unset)],
        "end_mode": [("n2", "standby"), ("n2", "maintenance")],
        "confirm_fencing": [("n2",)],
        "unblock_quorum": [("n2",)],
        "expect_votes": [(1,)],
        "create_food": [()],
        "meta": [("food-clone", "target-role", "Stopped"), ("food-clone", "allow-unhealthy-nodes", "true")],
        "unset_meta": [(food, "priority", "0")],
        "parameters": [(food, {"plaintext": "no"}), (ipmi, {"method": "onoff", "missing_as_off": ""})],
        "add_monitor": [("plain", "Promoted", 10), ("plain", "Unpromoted", 11)],
        "restart": [("food-clone", "n2")],
        "cleanup": [("food", "n2")],
        "node_attribute": [("n1", "food-fence-s", "7.5"), ("n1", "food-fence-s", "")],
        "update_operation": [("plain-start", "enabled", "true")],
        "delete_location": [("ban",)],
        "allow": [("fencing", "n2")],
        "keep_on_cluster_nodes": [("food-clone",)],
        "create_device": [("n2",)],
        "enable_device": [(dataclasses.replace(ipmi, meta={"target-role": ("Stopped", "ipmi")}),)],
        "level": [("n2", "2", ["ipmi"]), ("n2", "1", ["fencing", "ipmi"], "level")],
    }
    methods = {name for name, value in vars(doctor.Commands).items() if callable(value) and not name.startswith("_")}
    assert methods == samples.keys(), "each method of the doctor's Commands needs sample arguments here"
    for name, calls in samples.items():
        for arguments in calls:
            method = getattr(builder, name)
            command = method(arguments[0], **arguments[1]) if name == "parameters" else method(*arguments)
            yield from commands_in_text(command)


def sources() -> list[Path]:
    product = (path for folder in ("agent", "deploy", "food") for path in (ROOT / folder).rglob("*"))
    paths = [*ROOT.glob("*.md"), *(ROOT / "tests").rglob("*.md"), *(ROOT / "docs").rglob("*"), *product]
    return sorted(path for path in paths if path.is_file() and "__pycache__" not in path.parts)


def commands_in_file(path: Path) -> Iterator[Words]:
    text = path.read_text(errors="replace")
    if "pcs" not in text:
        return
    if path.suffix == ".py" or re.match(r"#!.*python", text):
        is_builder = path == Path(doctor.__file__).resolve()
        yield from PythonSource(text).commands(include_argv=not is_builder)
        if is_builder:
            yield from doctor_commands()
    elif path.suffix in (".yml", ".yaml"):
        yield from commands_in_yaml(text)
    elif re.fullmatch(r"\.\d", path.suffix):
        yield from commands_in_roff(text)
    else:
        yield from commands_in_text(text)


@functools.cache
def all_commands() -> dict[Words, list[str]]:
    """Return each distinct command with the files that contain it."""
    found: dict[Words, list[str]] = {}
    for path in sources():
        for words in dict.fromkeys(commands_in_file(path)):
            found.setdefault(words, []).append(str(path.relative_to(ROOT)))
    return found
