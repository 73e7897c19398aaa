"""Read the files that hold parameters: the configuration file, and the last good values.

The guardian writes the latter. Its startup/last_good.py and gateway_settings.py say when they are used.
"""

import json
import os
from collections.abc import Mapping, Sequence

from food.shared import parameters
from food.shared.files.text_file import CONFIG_BYTES_MAX, UnreadableFile, read_text
from food.shared.parameters import (
    BY_NAME,
    CONFIG_PARAMETERS,
    GATEWAY,
    RELOADABLE,
    UNKNOWN_PATH,
    InvalidParameter,
    Parameter,
    Value,
    resolve_parameters,
)

GATEWAY_SET = (*GATEWAY, "plaintext")  # which together decide whom the gateway admits
PERSISTED_PARAMETERS = tuple(name for name in RELOADABLE if name not in GATEWAY_SET)
PERSISTED_CONFIG = tuple(name for name in CONFIG_PARAMETERS if name != "plaintext")
FILE_BYTES_MAX = 64 * 1024
# compat: 0.11 reads "config", and would replace an invalid value of the gateway by its default, which may admit more.
CONFIG_WITH_INVALID_GATEWAY = "config_with_invalid_gateway"


def read_config_file(path: str | None) -> dict[str, object]:
    if not path:
        return {}
    parameters.path("config", path)
    try:
        return parameters.parse_config(read_text(path, CONFIG_BYTES_MAX))
    except UnreadableFile as error:
        raise InvalidParameter(f"configuration file {path} cannot be read: {error}") from None


class LastGoodValues:
    """The last good values that this node has saved for an instance."""

    def __init__(self, given: Mapping[str, object]) -> None:
        self.path = path_beside_data("parameters", given)
        self.gateway_path = self.path.removesuffix("parameters") + "gateway"
        saved = read_json(self.path)
        config = saved.get("config", saved.get(CONFIG_WITH_INVALID_GATEWAY))
        self._last_good_values = valid_values(saved, PERSISTED_PARAMETERS)
        # None if no last good content is known.
        self._last_good_config = valid_values(config, PERSISTED_CONFIG) if isinstance(config, dict) else None

    def substitute(self, parameter: Parameter) -> Value:
        """Return the value that replaces an invalid one of this reloadable parameter."""
        value = self._last_good_values.get(parameter.name, parameter.default)
        return value or UNKNOWN_PATH if parameter.name == "witness" else value

    def read_gateway_set(self) -> dict[str, Value]:
        """Return the last parameters that a gateway has listened with, or {} unless all of them are known."""
        values = valid_values(read_json(self.gateway_path), GATEWAY_SET)
        return values if len(values) == len(GATEWAY_SET) and UNKNOWN_PATH not in values.values() else {}

    @property
    def config_substitute(self) -> Mapping[str, Value] | None:
        """The content that replaces an invalid configuration file, or None if none is known."""
        return self._last_good_config


def in_use_path(kind: str, given: Mapping[str, object]) -> str:
    """Return the file in which root keeps a copy of the "secret" or the "witness" file that an instance uses.

    It is not on the data's disk, whose snapshots must not have keys. A trial instance leaves /etc alone, though.
    """
    location = _location(given)
    if location["run_dir"] == _location({"id": location["id"]})["run_dir"]:
        return f"/etc/food/{location['id']}.{kind}-in-use"
    return path_beside_data(f"{kind}-in-use", given)


def path_beside_data(suffix: str, given: Mapping[str, object]) -> str:
    return f"{str(_location(given)['data_dir']).rstrip('/')}.{suffix}"


def _location(given: Mapping[str, object]) -> dict[str, Value]:
    # Resolve only these, because checking the others needs the configuration file, which may not be read yet.
    return resolve_parameters({name: given.get(name) for name in ("id", "run_dir", "data_dir")}, {})


def read_json(path: str) -> dict[str, object]:
    """Read a JSON object from a file. Return {} if it is missing, damaged, or owned by neither root nor this user."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK)
    except OSError:
        return {}
    try:
        file_status = os.fstat(descriptor)
        content = json.loads(os.read(descriptor, FILE_BYTES_MAX)) if file_status.st_uid in (0, os.geteuid()) else {}
    except (OSError, ValueError, RecursionError):
        return {}
    finally:
        os.close(descriptor)
    return content if isinstance(content, dict) else {}


def valid_values(saved: Mapping[str, object], names: Sequence[str]) -> dict[str, Value]:
    """Return the checked values of the parameters `names` in `saved`, omitting invalid ones.

    An invalid one of the gateway stays invalid, because the others without it could admit more clients.
    """
    values: dict[str, Value] = {}
    for name in names:
        if saved.get(name, "") != "":  # an empty value is unset
            try:
                value, parameter = saved[name], BY_NAME[name]
                values[name] = parameter.default if value is None else parameter.check(name, value)
            except InvalidParameter:
                if name in GATEWAY:
                    values[name] = UNKNOWN_PATH
    return values
