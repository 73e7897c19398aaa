"""Translate the resource's parameters into the guardian's command line, and into settings for a running daemon."""

from agent.ocf import OCF_ERR_ARGS, OcfError, crm_meta, parameter, resource_name
from agent.parameters import GATEWAY, PARAMETERS, RELOADABLE
from agent.run_directory import RUN_DIRECTORY

# If `args` overrode these, the agent would not find the instance that it started, and a stop would stop nothing.
RESERVED_OPTIONS = ("--id", "--run-dir", "--node", "--external", "--foreground")
NO_START_OPTIONS = ("--check", "--clear", "--help", "--version")  # with these, food succeeds without starting
# With external=true, the systemd unit sets all other parameters. That includes the keys: after a stop action, the
# daemon continues without this resource's parameters, and needs the cluster's keys to talk to the other nodes.
# It includes the gateway's parameters, too, or a stop action could open what they had closed.
ALLOWED_WITH_EXTERNAL = {"external", *RELOADABLE} - {"key_file", "plaintext", *GATEWAY}


def is_external_configured() -> bool:
    return parameter("external").lower() in ("true", "yes", "on", "1")


def systemd_unit() -> str:
    return f"food@{resource_name()}.service"


def identity_arguments() -> list[str]:
    """Return the arguments that name the resource, its run directory and this node.

    They begin every `food` command line, and restart.py relies on their order. The "=" marks a guardian that reloads
    the gateway's parameters. The agent of 0.11.0 leaves such a guardian alone. Otherwise, going back to it would
    restart food on all nodes at once, because the command lines lack the reloaded values.
    """
    name, node = resource_name(), crm_meta("on_node")
    return ["--id", name, f"--run-dir={RUN_DIRECTORY}/{name}", *(["--node", node] if node else [])]


def parameter_arguments() -> list[str]:
    """Return the resource's parameters as command-line arguments. Raises OcfError."""
    if is_external_configured() and misplaced_parameter_error():
        raise OcfError(OCF_ERR_ARGS, misplaced_parameter_error())
    arguments = []
    for name, *_ in PARAMETERS:
        option, value = "--" + name.replace("_", "-"), parameter(name)
        if name != "args" and value:
            arguments += [f"{option}={value}"] if value.startswith("--") else [option, value]
    return arguments + extra_arguments()


def extra_arguments() -> list[str]:
    """Split the resource parameter `args` as a shell would. Raises OcfError for bad quoting or a forbidden option."""
    text = parameter("args")
    if not text:
        return []
    import shlex  # slow, because it imports re

    try:
        arguments = shlex.split(text)
    except ValueError as error:
        raise OcfError(OCF_ERR_ARGS, f"the parameter args is {text!r}: {error}") from None
    for argument in arguments:
        if argument in NO_START_OPTIONS:
            raise OcfError(
                OCF_ERR_ARGS, f"the parameter args is {text!r}: must not set {argument}, because food would not start"
            )
        if argument.partition("=")[0].replace("_", "-") in RESERVED_OPTIONS:
            raise OcfError(
                OCF_ERR_ARGS, f"the parameter args is {text!r}: must not set {argument}, because the agent sets it"
            )
    return arguments


def misplaced_parameter_error() -> str:
    """Return an error message if a resource parameter is set that external=true does not allow, else "".

    With external=true, systemd starts the daemon, so such parameters belong in its unit.
    """
    for name, *_ in PARAMETERS:
        if name not in ALLOWED_WITH_EXTERNAL and parameter(name):
            option = "" if name == "args" else f"--{name.replace('_', '-')} "
            remedy = f'unset it, and write FOOD_OPTIONS="{option}VALUE" in /etc/default/food@{resource_name()}'
            return f"{name} is set and external is true: {remedy} ({systemd_unit()} starts the daemon)"
    return ""


def split_reloadable(arguments: list[str], names: tuple[str, ...] = RELOADABLE) -> tuple[dict[str, str], list[str]]:
    """Split a command line into the values of the parameters `names` and all other arguments."""
    reloadable, others, remaining = {}, [], iter(arguments)
    for argument in remaining:
        option, equals, value = argument.partition("=")
        name = option[2:].replace("-", "_")  # `args` may use either spelling
        if option.startswith("--") and name in names:
            reloadable[name] = value if equals else next(remaining, "")
        else:
            others.append(argument)
    return reloadable, others


def reloadable_settings() -> dict[str, str | None]:
    """Return the values of the parameters that a running daemon can reload, by name.

    An unset parameter has the value None: the configuration file or the default applies.
    """
    if is_external_configured():
        return {name: parameter(name) or None for name in RELOADABLE if name in ALLOWED_WITH_EXTERNAL}
    return {**dict.fromkeys(RELOADABLE), **split_reloadable(parameter_arguments())[0]}  # `args` may set them, too
