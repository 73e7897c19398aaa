"""Keep other users from reading a file that standard output is redirected to."""

import os
import stat
import sys
from contextlib import suppress


def make_stdout_private(program: str = "foodctl") -> None:
    """Make standard output private, and say so, if that is a regular file that everybody can read. Raises OSError.

    Call this before printing a secret or stored data. The shell has created the file, usually readable by everyone.
    Any other mode is the operator's choice, on which an application's access to the file may depend.
    """
    try:
        descriptor = sys.stdout.fileno()
        mode = os.fstat(descriptor).st_mode
    except (AttributeError, OSError, ValueError):  # it is closed, or has no descriptor
        return
    if not stat.S_ISREG(mode) or not mode & stat.S_IROTH:
        return
    try:
        os.fchmod(descriptor, mode & stat.S_IRWXU)
    except OSError as error:
        raise OSError(
            f"standard output is a file with mode {stat.S_IMODE(mode):o}, which cannot be made private"
            f" ({error.strerror}): redirect to a new file of your own, or insert `| cat` to write to this one anyway"
        ) from None
    change = f"from {stat.S_IMODE(mode):o} to {mode & stat.S_IRWXU:o}"
    if sys.stderr:  # without it, print() would write to the file itself
        with suppress(OSError):
            print(f"{program}: everybody could read the output file: changed its mode {change}", file=sys.stderr)
