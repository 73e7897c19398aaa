"""Describe exceptions without quoting a key's name or value.

Invariant: of an exception that food did not expect, only the type and the place reach a log, an exit reason or another
client. Python and libraries put data into their messages: that of a KeyError is the key. So a message is shown only if
the exception's type rules that out.
"""

from __future__ import annotations

import sys
import threading

from food.shared.logger import error_location

# The messages of these name files, addresses and modules. food's assertions quote no data, which a test checks.
_WITHOUT_DATA = (OSError, ImportError, AssertionError)
CAUSES_MAX = 5  # of chained exceptions in a traceback


def safe_message(error: BaseException) -> str:
    """Return the exception's message if its type rules out data, and otherwise ""."""
    # SQLite's own errors have a name. Those of Python's module have none, and may quote a column's content.
    is_from_sqlite = hasattr(error, "sqlite_errorname")
    is_from_zmq = type(error).__module__ == "zmq.error"  # the text of an errno
    return str(error) if is_from_sqlite or is_from_zmq or isinstance(error, _WITHOUT_DATA) else ""


def describe_bug(error: BaseException) -> str:
    """Return the type, the safe message and the place of an unexpected exception."""
    return f"{_headline(error)} ({error_location(error)})"


def describe_bad_data(error: BaseException) -> str:
    """Describe an exception from decoding or verifying data.

    food's checks raise a plain ValueError, which quotes no data. Anything else comes from code that the data surprised.
    """
    if type(error) is ValueError:
        return str(error)
    return safe_message(error) or describe_bug(error)


def print_traceback(error: BaseException | None) -> None:
    """Print a traceback to standard error, with only the safe messages."""
    import traceback  # takes 3 ms, which a process without a bug need not spend

    chain: list[BaseException] = []
    while error and len(chain) < CAUSES_MAX:
        chain.append(error)
        error = error.exceptions[0] if isinstance(error, BaseExceptionGroup) else error.__cause__ or error.__context__
    for link in reversed(chain):
        frames = "".join(traceback.format_tb(link.__traceback__))
        print(f"Traceback (most recent call last):\n{frames}{_headline(link)}", file=sys.stderr, flush=True)


def install_exception_hooks() -> None:
    """Make Python report uncaught exceptions with `print_traceback`, also those of threads and finalizers."""
    sys.excepthook = lambda _type, error, _traceback: print_traceback(error)
    threading.excepthook = lambda uncaught: print_traceback(uncaught.exc_value)
    sys.unraisablehook = lambda uncaught: print_traceback(uncaught.exc_value)


def _headline(error: BaseException) -> str:
    message = safe_message(error)
    return f"{type(error).__name__}: {message}" if message else type(error).__name__
