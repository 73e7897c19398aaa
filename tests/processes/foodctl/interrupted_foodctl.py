"""Run foodctl, and signal it when a given line of its code for locks is first reached, also by its supervisor.

Usage: interrupted_foodctl.py DIRECTORY POINT SIGNAL process|group ARGUMENT...

POINT is FILE:LINE. The file DIRECTORY/signaled is created just before the signal is sent. With the point `record`, each
line that is reached is appended to DIRECTORY/points.
"""

import os
import resource
import signal
import sys
from contextlib import suppress

from food.foodctl import coordination, supervisor
from food.foodctl.command_line import main

FILES = {coordination.__file__, supervisor.__file__}
directory, wanted, number, target, *arguments = sys.argv[1:]
foodctl, seen = os.getpid(), set()


def trace(frame, event, _):
    if frame.f_code.co_filename not in FILES:
        return None
    point = f"{os.path.basename(frame.f_code.co_filename)}:{frame.f_lineno}"
    if event == "line" and point not in seen:
        seen.add(point)
        if wanted == "record":
            with open(f"{directory}/points", "a") as file:
                print(point, file=file)
        elif point == wanted:
            with suppress(FileExistsError):  # another of the processes was here first
                open(f"{directory}/signaled", "x").close()
                os.kill(-foodctl if target == "group" else foodctl, int(number))
    return trace


resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for inherited in (signal.SIGHUP, signal.SIGQUIT, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU):
    signal.signal(inherited, signal.SIG_DFL)  # tests in the background may ignore them
signal.signal(signal.SIGINT, signal.default_int_handler)
sys.settrace(trace)
sys.exit(main(arguments))
