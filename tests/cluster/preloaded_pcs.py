"""Run many pcs commands in forks of one process, because importing pcs takes four times as long as a command.

This runs on a node. It reads one JSON list of arguments per line, and answers with the exit code and the output.
"""

import json
import multiprocessing
import os
import sys
import tempfile

from pcs.entry_points.cli import main


def run(arguments: list[str], output_fd: int) -> None:
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)
    os.dup2(output_fd, 1)
    os.dup2(output_fd, 2)
    sys.argv = ["pcs", *arguments]
    sys.exit(main())


if __name__ == "__main__":
    for line in sys.stdin:
        with tempfile.TemporaryFile("w+") as output:
            child = multiprocessing.get_context("fork").Process(target=run, args=(json.loads(line), output.fileno()))
            child.start()
            child.join()
            output.seek(0)
            print(json.dumps([child.exitcode, output.read()]), flush=True)
