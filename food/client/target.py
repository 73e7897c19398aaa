"""Decide which store a client reaches, and with which key.

Invariant: a client reaches the store that its caller named, with the rights that it named, and encrypted. Otherwise it
fails. So an empty setting, as from an unset shell variable, is an error and does not select the default. Only this
module reads the clients' environment variables. keyring.py refuses the connections that the target does not allow.
"""

from __future__ import annotations

import os
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from food.client.arguments import as_list, invalid
from food.client.endpoints import local_socket, require_linux, split_endpoints
from food.client.errors import BadRequest
from food.shared.host.inherited import ENDPOINTS_VARIABLE, KEY_FILE_VARIABLE

NO_VARIABLES: Mapping[str, str] = {}  # for a client that belongs to this machine's store, whatever it has inherited


class Target(NamedTuple):
    """A store, and the key with which to use it.

    `key_file` is a path, or INSECURE if the caller has chosen plaintext. If it is None, the keys come from the first
    Unix socket among the endpoints, or else from the local instance `node_id`.
    """

    endpoints: Sequence[str]
    node_id: str | None = None
    key_file: str | None = None


def resolve_target(
    endpoints: Sequence[str] | None = None,
    node_id: str | None = None,
    key_file: str | None = None,
    variables: Mapping[str, str] = os.environ,
) -> Target:
    """Complete a caller's arguments from the environment `variables`, and then with the instance on this machine.

    Raise ValueError for an empty setting, and Unavailable if no single local instance is found.
    """
    require_linux()
    key_file = named_key_file(key_file, variables)
    endpoints = named_endpoints(endpoints, node_id, variables)
    return Target(endpoints or [local_socket(node_id)], node_id, key_file)


def as_target_arguments(
    endpoints: object, node_id: object, key_file: object
) -> tuple[list[str] | None, str | None, str | None]:
    """Check the types of an application's arguments for `resolve_target`, and convert paths to str."""
    if endpoints == "":
        endpoints = []  # `resolve_target` explains how to get the default
    if isinstance(endpoints, str):
        raise BadRequest(f"endpoints must be a list, not a string: write [{endpoints!r}]")
    listed = None if endpoints is None else as_list("Client", "endpoints", endpoints)
    return (
        None if listed is None else [_as_setting("endpoints", endpoint) for endpoint in listed],
        None if node_id is None else _as_setting("node_id", node_id),
        None if key_file is None else _as_setting("key_file", key_file),
    )


def _as_setting(name: str, given: object) -> str:
    setting = os.fspath(given) if isinstance(given, os.PathLike) else given
    if not isinstance(setting, str):
        raise invalid("Client", name, "a list of str" if name == "endpoints" else "a str", given)
    return setting


def named_endpoints(
    endpoints: Sequence[str] | None, node_id: str | None, variables: Mapping[str, str]
) -> Sequence[str] | None:
    """Return the endpoints that the caller has named, or None if it means an instance on this machine."""
    if node_id == "":
        raise ValueError("the resource's ID (--id or node_id) is empty: give an ID, or leave it out")
    if endpoints is not None:
        if not endpoints:
            raise ValueError(
                "no endpoint given: name at least one node, as host:port, or leave out the endpoints to use food on"
                " this machine"
            )
        return endpoints
    if node_id is not None or ENDPOINTS_VARIABLE not in variables:
        return None
    if listed := split_endpoints(variables[ENDPOINTS_VARIABLE]):
        return listed
    raise ValueError(
        f"{ENDPOINTS_VARIABLE} has no endpoint: name at least one node, as host:port, or run"
        f" `unset {ENDPOINTS_VARIABLE}` to use food on this machine"
    )


def named_key_file(key_file: str | None, variables: Mapping[str, str]) -> str | None:
    """Return the key file that the caller has named, or None if it means the rights of its own account."""
    if key_file == "":
        raise ValueError("the key file's name is empty: name a file, or leave it out to use your account's rights")
    if key_file is not None:
        return key_file
    if variables.get(KEY_FILE_VARIABLE) == "":
        raise ValueError(
            f"{KEY_FILE_VARIABLE} is empty: name a file, or run `unset {KEY_FILE_VARIABLE}` to use your account's"
            " rights"
        )
    return variables.get(KEY_FILE_VARIABLE)
