"""Root's copy of the secret that a node uses, which outlasts a change of the secret's file (protocol.md, X2).

The copy holds the path of the file that it was made from, a zero byte, and the secret.

Stored format: the copy of the secret in use, `/etc/food/ID.secret-in-use`: its file's path, a zero byte, and the
secret.

Stored format: the mark that this copy could not be saved and must not be used, `DATA_DIR.secret-unsaved`.
"""

import contextlib
import os
from collections.abc import Mapping

from food.shared.files.durable import replace_file
from food.shared.files.text_file import read_bytes
from food.shared.parameter_files import in_use_path, path_beside_data, read_json
from food.shared.security.encryption_keys import SECRET_BYTES_MAX, SECRET_BYTES_MIN, check_access, read_secret

PATH_BYTES_MAX = 4096
UNSAVED_SUFFIX = "secret-unsaved"

Secret = tuple[bytes, str]  # the cluster's secret, and the file that it was read from


def read_secret_in_use(parameters: Mapping[str, object]) -> Secret:
    """Return the secret that this node uses with these parameters. Raises KeyMissing or KeyUnusable."""
    return read_current_copy(parameters) or read_secret(str(parameters.get("key_file") or ""))


def read_current_copy(parameters: Mapping[str, object]) -> Secret | None:
    """Return the copied secret of the instance with these parameters, or None if there is none that is up to date."""
    if read_json(path_beside_data(UNSAVED_SUFFIX, parameters)):
        return None  # on a read-only /etc, the copy still has the former secret
    return read_copy(in_use_path("secret", parameters))


def read_copy(path: str) -> Secret | None:
    """Return the copied secret, or None if the copy is missing, damaged or open to other users."""
    try:
        data, status = read_bytes(path, PATH_BYTES_MAX + SECRET_BYTES_MAX)
        check_access(path, status)
    except ValueError:
        return None
    source, _, secret = data.partition(b"\0")
    return (secret, os.fsdecode(source)) if len(secret) >= SECRET_BYTES_MIN else None


def replace_copy(path: str, secret: Secret | None) -> None:
    """Replace the copy durably, or delete it if `secret` is None. Raises OSError."""
    try:
        if secret:
            replace_file(path, os.fsencode(secret[1]) + b"\0" + secret[0], 0o600, f"{path}.new")
            return
    except OSError:
        replace_copy(path, None)  # with an outdated copy, a start would return to the former secret
        raise
    with contextlib.suppress(FileNotFoundError):
        os.unlink(path)
