"""Keep other users from reading a file that standard output is redirected to."""

import os
import stat
import sys


def make_stdout_private() -> None:
    """Take the group's and others' permissions from standard output, if that is a regular file. Raises OSError.

    Call this before printing a secret or stored data. The shell has created the file, usually readable by everyone.
    """
    try:
        descriptor = sys.stdout.fileno()
        mode = os.fstat(descriptor).st_mode
    except (AttributeError, OSError, ValueError):  # it is closed, or has no descriptor
        return
    if not stat.S_ISREG(mode) or not mode & (stat.S_IRWXG | stat.S_IRWXO):
        return
    try:
        os.fchmod(descriptor, mode & stat.S_IRWXU)
    except OSError as error:
        raise OSError(
            f"standard output is a file with mode {stat.S_IMODE(mode):o}, which cannot be made private"
            f" ({error.strerror}): redirect to a new file of your own, or insert `| cat` to write to this one anyway"
        ) from None
