"""Give a user a directory of TLS credentials for etcd's API, signed by the CA that the cluster's secret derives.

The files are written under temporary names, their key is registered, and only then are they renamed. Invariants:
- No file is overwritten.
- Only a key that this run has made is registered. Otherwise, repeating a command would undo a revocation.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from shlex import join

import zmq

from food.client.client import Client
from food.client.endpoints import PACEMAKER_CIB, local_socket
from food.client.errors import Refused
from food.client.key_requests import LOCAL_WAIT_MS_MAX, request_keys
from food.client.status import NodeStatus
from food.conditions.advice import CERTIFICATES_NEED_UPGRADE, USERS_NEED_KEYS
from food.foodctl.endpoints import ETCD_PORT
from food.foodctl.messages import warn
from food.pacemaker.parameters import in_effect, read_clones
from food.shared.files.durable import replace_file, sync_path
from food.shared.parameters import AUTO
from food.shared.security import pem, x509
from food.shared.security.authority import Authority, public_key_hash
from food.shared.security.curve import client_keys
from food.shared.security.encryption_keys import KeyUnusable, derive, read_secret

FILES = CA, KEY, CERTIFICATE = "ca.pem", "key.pem", "cert.pem"
ETCDCTL_FLAGS = {"--cacert": CA, "--cert": CERTIFICATE, "--key": KEY}
UNFINISHED = ".unfinished"
NOT_SERVED = "the credentials work only once the parameters etcd_port and etcd_cert=auto are set"


class Credentials:
    """One user's credentials in a directory. Nothing in the cluster changes before `register`."""

    def __init__(self, options: argparse.Namespace, client: Client, registered: list[bytes]) -> None:
        """Prepare the files, or raise Refused or OSError. `registered` has the keys that the user has now."""
        self._client = client
        self._user: str = options.user
        self._directory = Path(options.credentials)
        socket = local_socket(options.id)
        self._resource = Path(socket).parent.name
        status = client.status().nodes.get(socket)
        if status is None:
            raise Refused("credentials are made on a node where food runs, and without --endpoints or FOOD_ENDPOINTS")
        self._hosts = [member.endpoint.rpartition(":")[0] for member in status.stores if member.endpoint]
        self._authority = _authority(status, socket, self._resource)
        earlier_key = self._find_earlier_key(registered)
        self._is_registered = earlier_key is not None
        self.key = earlier_key or self._write_unfinished()  # the hash of the public key

    def _find_earlier_key(self, registered: list[bytes]) -> bytes | None:
        """Return the key hash of the valid credentials that an earlier run has left here, finished or not."""
        paths = {name: [*filter(Path.exists, (self._directory / name, self._unfinished(name)))] for name in FILES}
        if any(len(found) != 1 for found in paths.values()):
            return None
        try:
            der = x509.certificates(pem.read_pem(str(paths[CERTIFICATE][0]), pem.CERTIFICATE))[0]
            key = public_key_hash(der)
        except ValueError:
            return None
        is_of_this_secret = self._authority.name.encode() in x509.parse_certificate(der).issuer
        return key if is_of_this_secret and key in registered else None

    def _unfinished(self, name: str) -> Path:
        return self._directory / (name + UNFINISHED)

    def _write_unfinished(self) -> bytes:
        """Write new credentials under their temporary names, and return their key's hash."""
        for name in FILES:
            if os.path.lexists(path := self._directory / name):
                raise Refused(
                    f"{path} exists, but its directory has no valid credentials of the user {self._user!r}. They may be"
                    " revoked, another user's, or from a former secret: choose another directory"
                )
        issued = self._authority.issue_user(self._user)
        self._directory.mkdir(0o700, parents=True, exist_ok=True)
        for name, data in (CA, self._authority.pem()), (KEY, issued.key), (CERTIFICATE, issued.certificate):
            replace_file(self._unfinished(name), data, 0o600, f"{self._unfinished(name)}.new")
        return issued.public_key_hash

    def register(self) -> None:
        """Give the key to the user, and the files their names."""
        if not self._is_registered:
            self._client.change_users("add_key", self._user, self.key)
        for name in FILES:
            if self._unfinished(name).exists():
                self._unfinished(name).rename(self._directory / name)
        sync_path(self._directory)

    def etcdctl_command(self) -> str:
        """Return a command that tries the credentials. Warn if the cluster does not accept them yet."""
        try:
            parameters = in_effect(self._resource, read_clones(PACEMAKER_CIB)[self._resource])
        except (KeyError, ValueError):  # food runs outside Pacemaker
            parameters = {}
        if parameters.get("etcd_cert") != AUTO or "etcd_port" not in parameters:
            warn(NOT_SERVED)
        port = parameters.get("etcd_port", ETCD_PORT)
        endpoints = ",".join(f"https://{host}:{port}" for host in self._hosts)
        files = [f"{flag}={self._directory / name}" for flag, name in ETCDCTL_FLAGS.items()]
        return join(["etcdctl", f"--endpoints={endpoints}", *files, "member", "list"])


def _authority(status: NodeStatus, socket: str, resource: str) -> Authority:
    """Return the CA that belongs to the keys of the local daemon, which has this status. Raises Refused."""
    with zmq.Context() as context:
        keys = request_keys(context, socket, LOCAL_WAIT_MS_MAX)
    if keys is None:
        raise Refused(USERS_NEED_KEYS)
    if not status.audits or not status.secret_file:  # compat: 0.11
        raise Refused(CERTIFICATES_NEED_UPGRADE)
    try:
        secret, path = read_secret(status.secret_file)
    except KeyUnusable as error:
        raise Refused(f"credentials are signed with the cluster's secret, which only root can read: {error}") from None
    if client_keys(derive(secret, resource, path)) != keys:
        raise Refused(
            f"{path} no longer has the secret that food uses, so no node would accept the credentials:"
            " put the former file back, or finish the change of the secret"
        )
    return Authority(secret, resource)
