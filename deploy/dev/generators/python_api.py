"""Generate the reference page of the Python API from the client's docstrings.

The page is Markdown instead of Sphinx's autodoc, so that it can also be read in the repository and on a node.
"""

from __future__ import annotations

import functools
import inspect
import re
import textwrap
from collections.abc import Callable, Iterator
from typing import Any

from food import client, testing
from food.client import keys, listing, status, users
from generators import markdown

INTRODUCTION = """\
This page describes the blocking client, `food.Client`. The asyncio client, `food.aio.Client`, has the same methods:
use them with `await`, `async with` and `async for`.
[Use food from Python](../guides/applications.md#use-food-from-python) is the introduction.

Import the client, the conditions, the operations, the types of the results and the exceptions from `food`. The asyncio
client has its own `Lease`, `Term`, `Locking`, `Queue`, `Job`, `Watch`, `Mirror`, `Transaction` and `Export`, in
`food.aio`. An argument of type `Text` is `bytes`, or a `str` that is encoded as UTF-8. All of food's exceptions derive
from `FoodError`.
"""
SECTIONS: dict[str, list[Any]] = {
    "The client": [client.Client],
    "Conditions": [client.Condition, client.at_revision, client.absent],
    "Transactions": [client.Transaction, client.Put, client.Delete, client.Get, client.Txn, client.Found],
    "Watches and mirrors": [client.Watch, client.Mirror],
    "Leases, locks and queues": [client.Lease, client.Term, client.Locking, client.Queue, client.Job, client.LeaseInfo],
    "Results of reads and watches": [
        *(client.Row, client.Item, client.Event, listing.Listed, listing.Snapshot, listing.Page, listing.Changes),
        keys.Export,
    ],
    "Cluster status and users": [client.Status, status.Promotion, users.Users, users.User, users.Permission],
    "Testing": [testing.temporary_store, testing.TemporaryStore],
    "Exceptions": [item for item in vars(client).values() if isinstance(item, type) and issubclass(item, Exception)],
}
PLUMBING = """\
## Plumbing for foodctl

foodctl backs up and restores the data, and changes the members, with further methods of `Client`. Applications do not
need them. Prefer [foodctl's commands](foodctl.md), which add checks that these methods lack. Python's `help` describes
them and their types:

- Methods: {methods}.
- Types: {types}.
"""
PLUMBING_METHODS = {
    *("export_pieces", "keep_export", "export_with_users", "users_ever_changed", "raise_revision", "import_step"),
    *("change_members", "found_cluster", "survive"),
}
PLUMBING_TYPES = [keys.ChunkedExport, client.Members]
# The client creates all other objects, so their constructors are not part of the API.
CALLED_BY_USERS = [client.Client, *SECTIONS["Conditions"], client.Put, client.Delete, client.Get]
# These members have public names, which releases must keep, but only food's own code calls them.
INTERNAL = {
    "packed",
    "take",
    "free",
    "over",
    "renew_lost",
    "best_informed",
    "with_shared_as_root",
    "for_loading",
    "is_initial",
    "is_shared_root_by_default",
}
# A guide has a fuller example of these methods, so the page links to it instead of repeating the docstring's.
GUIDE_EXAMPLES = {
    "put": "applications.md#read-and-write-keys",
    "items": "applications.md#list-keys",
    "range": "applications.md#list-keys",
    "watch": "applications.md#watch-for-changes",
    "mirror": "applications.md#keep-a-local-copy-of-keys",
    "transact": "applications.md#read-modify-and-write",
    "txn": "applications.md#change-several-keys-in-a-transaction",
    "lease": "applications.md#let-a-key-expire",
    "queue": "applications.md#run-a-work-queue",
    "lock": "applications.md#take-a-lock-in-python",
    "elect": "applications.md#elect-a-leader-in-python",
}
# A section of a docstring in Google's style: its title, and its indented body.
DOCSTRING_SECTION = re.compile(r"^(Args|Attributes|Returns|Yields|Raises|Example):\n((?:(?: {4}.*)?\n)*)", re.M)
LITERAL_BLOCK = re.compile(r"::(?:\n(?: {4}.*|$))+", re.M)
SIGNATURE_COLUMNS_MAX = 80
LIST_TITLES = {"Args": "Arguments", "Attributes": "Attributes", "Raises": "Raises"}


def convert_section(match: re.Match[str]) -> str:
    title, body = match[1], textwrap.dedent(match[2]).strip()
    if title in LIST_TITLES:
        items = re.sub(r"^([\w*.]+):", r"- `\1`:", re.sub(r"\n +", " ", body), flags=re.M)
        return f"**{LIST_TITLES[title]}:**\n\n{items}\n\n"
    return f"**{title}:** {LITERAL_BLOCK.sub(convert_example, body)}\n\n"


def convert_example(match: re.Match[str]) -> str:
    """Convert a reStructuredText literal block, which follows `::`, to a Python code block."""
    code = textwrap.dedent(match[0].removeprefix("::")).strip()
    return f":\n\n{markdown.code_block(code, 'python')}\n"


def description(item: Any) -> str:
    """Return an object's docstring as Markdown."""
    return DOCSTRING_SECTION.sub(convert_section, f"{inspect.getdoc(item) or ''}\n").strip()


def client_method_description(name: str, method: Any) -> str:
    """Return the description of a client's method, with a link in place of an example that a guide has too."""
    text = description(method)
    if name not in GUIDE_EXAMPLES:
        return text
    return f"{text.partition('**Example:**')[0]}**Example:** See [the guide](../guides/{GUIDE_EXAMPLES[name]})."


def signature(name: str, function: Callable[..., Any]) -> str:
    """Return a call's signature as a code block, with one parameter per line if it is long."""
    found = inspect.signature(function)
    parameters: list[str] = []
    for parameter in found.parameters.values():
        if parameter.kind is parameter.KEYWORD_ONLY and not any(text.startswith("*") for text in parameters):
            parameters.append("*")
        if parameter.name != "self":
            bare = parameter.replace(annotation=parameter.empty, default=parameter.empty)
            annotation = getattr(parameter.annotation, "__forward_arg__", parameter.annotation)
            default = "" if parameter.default is parameter.empty else f" = {parameter.default!r}"
            parameters.append(f"{bare}: {annotation}{default}")
    result = "" if found.return_annotation is found.empty else f" -> {found.return_annotation}"
    inside = ", ".join(parameters)
    if len(f"{name}({inside}){result}") > SIGNATURE_COLUMNS_MAX:
        inside = "".join(f"\n    {text}," for text in parameters) + "\n"
    return markdown.code_block(f"{name}({inside}){result}", "python")


def members(cls: type) -> Iterator[str]:
    """Yield the blocks for a class's documented public methods and properties, base classes first."""
    own = [base for base in reversed(cls.__mro__) if base.__module__.startswith("food.")]
    for name, member in {name: member for base in own for name, member in vars(base).items()}.items():
        if cls is client.Client and name in PLUMBING_METHODS:
            continue
        is_property = isinstance(member, property | functools.cached_property)
        is_public = not name.startswith("_") and name not in INTERNAL
        if is_public and (is_property or inspect.isfunction(member)) and member.__doc__:
            yield f"#### `{cls.__name__}.{name}`"
            yield "" if is_property else signature(name, member)
            yield client_method_description(name, member) if cls is client.Client else description(member)


def entry(item: Any) -> Iterator[str]:
    """Yield the blocks for a class or a function."""
    yield f"### `{item.__name__}`"
    if item in CALLED_BY_USERS:
        yield signature(item.__name__, item)
    if isinstance(item, type) and issubclass(item, Exception) and item.__base__ is not client.FoodError:
        yield f"Base class: `{item.__base__.__name__}`."
    yield description(item)
    if item is client.Client:
        yield description(item.__init__)
    if isinstance(item, type) and item is not testing.TemporaryStore:  # its methods are the client's
        yield from members(item)


def reference_page() -> str:
    blocks = [INTRODUCTION]
    for title, items in SECTIONS.items():
        blocks += [f"## {title}", *(block for item in items for block in entry(item))]
    methods = ", ".join(f"`{name}`" for name in sorted(PLUMBING_METHODS))
    types = ", ".join(f"`{item.__name__}`" for item in PLUMBING_TYPES)
    blocks.append(PLUMBING.format(methods=methods, types=types))
    return markdown.page("Python API", "the docstrings in food/client", *blocks)
