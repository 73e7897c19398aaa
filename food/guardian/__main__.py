"""The guardian's entry point: parse the command line, then run the guardian, `--check` or `--clear`."""

import os
import sys
from collections.abc import Sequence

from food import __version__
from food.guardian.cleanup import NOT_CLEARED, clear_pacemaker_state
from food.guardian.guardian import Guardian
from food.guardian.run_directory import RunDirectory
from food.guardian.startup.preflight import (
    EXIT_ARGUMENTS,
    EXIT_GENERIC,
    EXIT_INSTALLED,
    EXIT_OK,
    PLAINTEXT_HINT,
    StartRefused,
    check_installed,
)
from food.guardian.startup.store_location import NotMounted
from food.guardian.startup.validation import validate, validate_without_host
from food.shared.host import handbook
from food.shared.parameters import InvalidParameter, parse_arguments, resolve_parameters, usage
from food.shared.security.encryption_keys import KeyMissing, KeyUnusable


def main(argv: Sequence[str] | None = None) -> int:
    """Parse the command line, run what it asks for, and turn any refusal into a message and an OCF exit status."""
    if not __debug__:
        print("food does not run under python -O: its assertions guard the data", file=sys.stderr)
        return EXIT_GENERIC
    argv = sys.argv[1:] if argv is None else argv
    try:
        given, switches = parse_arguments(argv)
        if switches & {"version", "help"}:
            print(f"food {__version__}" if "version" in switches else f"{usage()}\n\n{handbook.help_line()}")
            return EXIT_OK
        return run(given, switches)
    except (InvalidParameter, KeyUnusable) as error:
        if isinstance(error, NotMounted) and "OCF_RESOURCE_INSTANCE" in os.environ:
            print(error.line_for_agent, file=sys.stderr)  # first, because the last line becomes the exit reason
        print(error, file=sys.stderr)
        return EXIT_ARGUMENTS
    except KeyMissing as error:
        # Exit status 6 would stop the resource on every node, although only this node lacks the file.
        print(f"{error}. Or, set {PLAINTEXT_HINT}", file=sys.stderr)
        return EXIT_INSTALLED
    except StartRefused as refused:
        print(refused, file=sys.stderr)
        return refused.status


def run(given: dict[str, str], switches: set[str]) -> int:
    """Run `--clear`, `--check` or the guardian itself with the parameters `given`, and return the exit status."""
    os.umask(0o022)  # Pacemaker's umask is stricter; modes that matter are set explicitly
    if "clear" in switches:
        # A stop must work with any parameters, so resolve only the ones that the cleanup needs.
        parameters = resolve_parameters({name: given[name] for name in ("id", "node", "run_dir") if name in given}, {})
        files = RunDirectory(str(parameters["run_dir"]))
        if not clear_pacemaker_state(files, str(parameters["id"]), str(parameters["node"] or ""), interruptible=True):
            raise StartRefused(EXIT_GENERIC, NOT_CLEARED)
        return EXIT_OK
    # Only an explicit level skips the host's checks, because pcs 0.11 sets none.
    if "check" in switches and os.environ.get("OCF_CHECK_LEVEL") == "0":
        validate_without_host(given)
        return EXIT_OK
    check_installed()
    if "check" in switches:
        validate(given)
        return EXIT_OK
    guardian = Guardian(given, "foreground" in switches)
    try:
        guardian.prepare()
        return guardian.run()
    finally:
        guardian.drain_log()


if __name__ == "__main__":
    sys.exit(main())
