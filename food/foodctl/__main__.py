"""Entry point of foodctl. If a Python package is missing, it names the one to install instead of a traceback."""

import gc
import sys
from contextlib import suppress

EXIT_UNAVAILABLE = 3  # "nothing was changed", as for a cluster that does not answer
EXIT_OUTCOME_UNKNOWN = 4
EXIT_INTERRUPTED = 130
GC_THRESHOLD = 20_000  # a backup chunk has up to 10,000 rows, which need not be scanned for cycles
PACKAGES = {"zmq": ("python3-zmq", "pyzmq"), "msgpack": ("python3-msgpack", "msgpack")}


def _explain(error: ImportError) -> str:
    """Return why foodctl could not be imported, with the remedy."""
    name = error.name or ""
    if name.partition(".")[0] == "food":  # a package manager replaces the files one by one
        return f"food's files are inconsistent: {error}. If food is being upgraded, try again; otherwise reinstall it"
    if name in PACKAGES and isinstance(error, ModuleNotFoundError):
        package, project = PACKAGES[name]
        remedy = f"install the package {package} (apt-get, dnf), or run pip install {project}"
        return f"{sys.executable} has no module {name}: {remedy}"
    return f"{sys.executable} is incomplete: {error}: reinstall the package that provides it"


def main() -> int:
    try:
        return _import_and_run()
    except KeyboardInterrupt:  # before the command has begun, which reports that itself
        print("foodctl: interrupted", file=sys.stderr)
        return EXIT_INTERRUPTED


def _import_and_run() -> int:
    if sys.platform != "linux":
        print(f"foodctl needs Linux, and this is {sys.platform}: run it on a node, or in a container", file=sys.stderr)
        return EXIT_UNAVAILABLE
    gc.set_threshold(GC_THRESHOLD)
    try:
        from food.foodctl.command_line import main as run
        from food.shared.error_text import install_exception_hooks
    except MemoryError:
        print("foodctl: out of memory: free some, and try again", file=sys.stderr)
        return EXIT_UNAVAILABLE
    except ImportError as error:
        print(f"foodctl: {_explain(error)}", file=sys.stderr)
        return EXIT_UNAVAILABLE
    install_exception_hooks()  # the standard error of a scheduled backup goes to the journal
    gc.freeze()  # otherwise garbage collection at exit takes as long as a short command
    try:
        return run()
    except Exception as error:  # Python would exit with 1, which means "no such key" or "someone else holds the lock"
        sys.excepthook(type(error), error, error.__traceback__)
        return EXIT_OUTCOME_UNKNOWN
    finally:
        _discard_unwritable_output()


def _discard_unwritable_output() -> None:
    """Close stdout and stderr if they cannot be flushed. Python would otherwise replace the exit code with 120."""
    for stream in filter(None, (sys.stdout, sys.stderr)):
        try:
            stream.flush()
        except OSError:
            with suppress(OSError):
                stream.close()


if __name__ == "__main__":
    sys.exit(main())
