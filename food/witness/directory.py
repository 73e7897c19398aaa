"""The layout of a witness's directory, and the keys that are derived from its secret.

Stored format: a witness's directory: `secret`, and a store in `data`.
"""

from __future__ import annotations

import os
from pathlib import Path

from food.shared.files.durable import replace_file
from food.shared.net.addresses import SOCKET_PATH_LIMIT_BYTES
from food.shared.security.curve import public_key_of
from food.shared.security.encryption_keys import KEY_BYTES, SALT, ClientKeys, DaemonKeys, derive, hkdf

NAME = "witness"  # of the daemon and its node
SECRET_BYTES = 64


class Directory:
    """A witness's directory. It holds everything that the witness needs, so it can be moved to another host."""

    def __init__(self, path: Path):
        """Raise ValueError if the path is too long for the daemon's sockets."""
        self.path = path.expanduser().resolve()
        self.data, self.run, self.secret = self.path / "data", self.path / "run", self.path / "secret"
        self.client_socket = self.run / "client.sock"
        if (excess := len(bytes(self.run / "control.sock")) - SOCKET_PATH_LIMIT_BYTES) > 0:
            raise ValueError(f"{self.path} is {excess} bytes too long for a socket's path: choose a shorter directory")

    def create_secret_if_new(self) -> None:
        """Create the secret, unless the directory has one or has data that belongs to a lost one."""
        if not self.secret.exists() and not self.data.exists():
            replace_file(self.secret, os.urandom(SECRET_BYTES), 0o600, f"{self.secret}.new")

    def daemon_keys(self) -> DaemonKeys:
        return derive(self._read_secret(), NAME, str(self.secret))

    def cluster_keys(self, witness_id: str) -> ClientKeys:
        """Return the keys of the cluster with this witness ID. They are derived, so its file can be printed again."""
        secret = hkdf(self._read_secret(), SALT, f"food 1 CURVE cluster {witness_id}".encode(), KEY_BYTES)
        return ClientKeys(public_key_of(self.daemon_keys().node), secret)

    def _read_secret(self) -> bytes:
        try:
            secret = self.secret.read_bytes()
        except FileNotFoundError:
            secret = b""
        except PermissionError:
            raise PermissionError(
                f"user ID {os.geteuid()} cannot read {self.secret}: the file must belong to the user that runs the"
                " witness, with mode 600"
            ) from None
        if len(secret) != SECRET_BYTES:
            raise ValueError(
                f"{self.secret} is missing or damaged, so no cluster can connect: restore that file, or start a new"
                " witness in an empty directory and give each cluster a new file"
            )
        return secret
