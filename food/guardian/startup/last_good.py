"""Fall back to the last good value of an invalid parameter. Root keeps these values in a file next to data_dir.

An invalid value does not disturb a running instance. So it may persist when food starts again, perhaps on all nodes at
once after a power loss, and that start must not fail because of it. Starts and reloads choose in the same way, so what
the food-state node attribute says after `pcs resource update` also applies after the next start.

- **The gateway's parameters** are replaced together, by food/guardian/gateway_settings.py.
- **Any other reloadable parameter** is replaced individually.
- **The configuration file** is replaced as a whole if it cannot be read, or has any other error. But food must
  not start empty in another directory, for which the file may have been changed. So this needs a data_dir with data.
- **All other parameters** are refused.

Three parameters are special. `plaintext` is never taken from the file of last good values: unless it is asked for,
traffic is encrypted. `key_file` has no default here, because outsiders may know a secret other than the chosen one. In
its place, the secret in use stays. An invalid `witness` never counts as unset, because the pair would drop its witness.

Stored format: the last good parameters, `DATA_DIR.parameters`.
"""

import errno
import json
import os
from collections.abc import Callable, Mapping

from food.guardian.child_task import ChildTask
from food.guardian.startup.preflight import read_secret
from food.shared.files.durable import replace_file, sync_parent
from food.shared.parameter_files import (
    CONFIG_WITH_INVALID_GATEWAY,
    PERSISTED_CONFIG,
    PERSISTED_PARAMETERS,
    LastGoodValues,
    read_config_file,
    valid_values,
)
from food.shared.parameters import (
    GATEWAY,
    GATEWAY_ERROR,
    UNKNOWN_PATH,
    InvalidParameter,
    Parameter,
    Value,
    format_value,
    resolve_parameters,
)
from food.shared.secret_in_use import Secret, read_current_copy
from food.shared.security.encryption_keys import INSECURE

# An error quotes the invalid value, however long that is, and the daemon gets all errors in one packet.
ERROR_CHARS_MAX = 500
WRITE_RETRY_S = 600.0
WRITTEN = "written"


class EffectiveParameters:
    """The parameter values in effect, the cluster's secret, and a message for each value that was replaced."""

    def __init__(
        self, parameters: dict[str, Value], secret: Secret | None, copy: Secret | None, warnings: list[str]
    ) -> None:
        self.parameters = parameters
        self.secret = secret  # the one that the parameters name
        self.secret_in_use = secret and (copy or secret)  # another, until all members can switch (secret_change.py)
        self.warnings = warnings


class LastGoodParameters(LastGoodValues):
    def __init__(self, given: Mapping[str, object]) -> None:
        super().__init__(given)
        self._config: Mapping[str, object] = {}  # the configuration file's content, or its last good content
        self._last_saved: object = self._last_good_values, self._last_good_config
        self._writer, self._retry_at = ChildTask(), 0.0

    def load_and_resolve(self, given: Mapping[str, object]) -> EffectiveParameters:
        """Read the configuration file and return the parameters that would be in effect if food started now.

        Raises InvalidParameter, KeyMissing or KeyUnusable for an error that no last good value can replace.
        """
        previous_config = self._config
        config_error = self._read_config(given)
        if config_error is None:
            return self.resolve(given)
        # The file is invalid, and its last good content stands in for it.
        try:
            effective = self.resolve(given)
        except ValueError:
            raise config_error from None
        if not is_nonempty_directory(str(effective.parameters["data_dir"])):
            raise config_error  # never start empty: the file may name another directory
        drops_plaintext = previous_config.get("plaintext") == INSECURE and effective.parameters["plaintext"] != INSECURE
        suffix = " with plaintext=no" if drops_plaintext else ""
        effective.warnings.insert(0, f"{shortened(config_error)}; using its last good content{suffix}")
        return effective

    def _read_config(self, given: Mapping[str, object]) -> InvalidParameter | None:
        """Load the configuration file. If invalid, return the error and use its last good content, or else raise."""
        try:
            config = read_config_file(str(given.get("config") or ""))
            resolve_with_config(given, config, default_if_reloadable)
        except InvalidParameter as error:
            if self._last_good_config is None:
                raise
            self._config = self._last_good_config
            return error
        self._config = config
        return None

    def resolve(self, given: Mapping[str, object]) -> EffectiveParameters:
        """Resolve the parameters and read the secret, replacing invalid reloadable values with the last good ones.

        `given` holds the command-line arguments. The configuration file is not read again.
        """
        errors: dict[str, ValueError] = {}

        def on_invalid(parameter: Parameter, error: InvalidParameter) -> Value:
            if not parameter.reloadable or (parameter.name == "key_file" and "key_file" not in self._last_good_values):
                raise error
            errors[parameter.name] = error
            return self.substitute(parameter)

        parameters = resolve_with_config(given, self._config, on_invalid)
        copy = read_current_copy(parameters)
        try:
            secret = read_secret(parameters)
        except ValueError as error:  # try the last good key file
            errors["key_file"] = error
            parameters["key_file"] = self._last_good_values.get("key_file", parameters["key_file"])
            try:
                secret = copy or read_secret(parameters)
            except ValueError:
                raise error from None
        if gateway_errors := [errors.pop(name) for name in [*errors] if name in GATEWAY]:
            parameters[GATEWAY_ERROR] = shortened(gateway_errors[0])
        settings = {name: format_setting(name, parameters) for name in errors}
        if "key_file" in errors and secret and copy:  # the last good file may have another secret by now
            secret = copy
            settings["key_file"] = f"the secret that was read from {copy[1]}"
        warnings = [f"{shortened(error)}; using {settings[name]}" for name, error in errors.items()]
        return EffectiveParameters(parameters, secret, copy, warnings)

    def persist(self, parameters: Mapping[str, Value], now: float) -> None:
        """Save the reloadable parameters and the configuration file's content as the fallback for invalid values.

        A child process writes them, and only if they have changed. Call this repeatedly.
        """
        encrypted = parameters["plaintext"] != INSECURE  # otherwise the key file was not read, and may be bad
        values = self._last_good_values | {
            name: parameters[name] for name in PERSISTED_PARAMETERS if encrypted or name != "key_file"
        }
        if values["witness"] in (None, UNKNOWN_PATH):
            del values["witness"]
        config = valid_values(self._config, PERSISTED_CONFIG)
        if self._writer.is_running or now < self._retry_at or (values, config) == self._last_saved:
            return
        config_field = CONFIG_WITH_INVALID_GATEWAY if UNKNOWN_PATH in config.values() else "config"
        if self._writer.start(lambda: write_json(self.path, {**values, config_field: config})):
            self._last_good_values, self._last_good_config = values, config
            self._last_saved = values, config

    def on_child_exit(self, pid: int, now: float) -> str:
        """Handle a child's exit. Return an error message if it failed to write the last good values, or else ""."""
        result = self._writer.on_child_exit(pid)
        if result in (None, WRITTEN):
            return ""
        self._last_saved, self._retry_at = None, now + WRITE_RETRY_S
        why = result or "killed"
        return (
            f"{self.path} cannot be written ({why}): if a parameter is invalid at the next start, its default is used"
        )


def resolve_with_config(
    given: Mapping[str, object],
    config: Mapping[str, object],
    on_invalid: Callable[[Parameter, InvalidParameter], Value],
) -> dict[str, Value]:
    # Do not check the parameter `config` again: the file has been read, or its path is invalid.
    return resolve_parameters({**given, "config": None}, config, on_invalid)


def default_if_reloadable(parameter: Parameter, error: InvalidParameter) -> Value:
    if not parameter.reloadable:
        raise error
    return parameter.default


def shortened(error: Exception) -> str:
    text = str(error)
    return text if len(text) <= ERROR_CHARS_MAX else f"{text[:ERROR_CHARS_MAX]}…"


def format_setting(name: str, parameters: Mapping[str, Value]) -> str:
    value = parameters[name]
    if value is None:
        return f"the default {name}"
    if name == "witness" and value == UNKNOWN_PATH:
        return "no witness file"
    return f"{name}={format_value(value)}"


def is_nonempty_directory(directory: str) -> bool:
    try:
        return bool(os.listdir(directory))
    except OSError:
        return False


def write_json(path: str, values: Mapping[str, object]) -> str:
    """Write `values` to a JSON file atomically, with fsync. Return WRITTEN, or an error message."""
    try:
        replace_file(path, json.dumps(values).encode() + b"\n", 0o600, f"{path}.new")
    except OSError as error:
        return error.strerror or str(error)
    return WRITTEN


def write_or_remove_json(path: str, values: Mapping[str, object]) -> str:
    """Write a JSON file durably, or remove it if `values` is empty. Return WRITTEN, or an error message."""
    if values:
        return write_json(path, values)
    try:
        os.unlink(path)
        sync_parent(path)
    except OSError as error:
        if error.errno != errno.ENOENT:
            return str(error.strerror)
    return WRITTEN
