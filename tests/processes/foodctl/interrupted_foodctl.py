"""Run foodctl, and signal it when a given line of its code for locks is first reached, also by its supervisor.

Each line of the input is a JSON list: DIRECTORY POINT SIGNAL process|group ARGUMENT... For each, this program forks a
foodctl in a process group of its own, and prints its PID and later its exit code. Starting Python each time would take
longer than the run.

POINT is FILE:LINE. The file DIRECTORY/signaled is created just before the signal is sent. With the point `record`, each
line that is reached is appended to DIRECTORY/points.
"""

import gc
import json
import os
import resource
import signal
import sys
from contextlib import suppress

from food.foodctl import coordination
from food.foodctl.command_line import main
from food.foodctl.lock import processes, signal_detector, supervisor

FILES = {module.__file__ for module in (coordination, processes, signal_detector, supervisor)}


def fork_for_each_line():
    """Return a line's arguments in each child. The parent exits at the end of its input."""
    gc.freeze()  # or each child would copy the pages of all modules when it collects garbage
    for line in sys.stdin:
        if not (pid := os.fork()):
            os.setpgid(0, 0)
            with open(os.devnull) as nothing:
                os.dup2(nothing.fileno(), 0)
            os.dup2(2, 1)
            return json.loads(line)
        print(pid, flush=True)
        print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
    sys.exit()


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
directory, wanted, number, target, *arguments = fork_for_each_line()
foodctl, seen = os.getpid(), set()
sys.settrace(trace)
sys.exit(main(arguments))
