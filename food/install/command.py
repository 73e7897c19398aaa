"""The command line of `food install`."""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
from collections.abc import Iterable, Sequence
from pathlib import Path

from food import __version__
from food.install import Refused, files, node, python


def parser(prog: str = "food install") -> argparse.ArgumentParser:
    result = argparse.ArgumentParser(
        prog=prog,
        description="Installs the resource agent, the commands, the systemd unit, the man pages and the user food on"
        " this node. Run it as root, and again after every upgrade with pip. It starts only the timer for"
        " nightly backups.",
        epilog="Example: /opt/food/bin/food install",
        allow_abbrev=False,
    )
    result.add_argument("--remove", action="store_true", help="uninstall food, but keep its data")
    result.add_argument("--python", default=sys.executable, help="the Python that runs food (default: this one)")
    result.add_argument("--root", metavar="DIR", help="only write the files, below DIR; needs no root privileges")
    text = "with --root: lay the files out for a distribution's package, under /usr, with the library in SITE"
    result.add_argument("--site", help=text)
    result.add_argument(
        "--as-version", metavar="TEXT", help="with --site: the version of the deb or RPM package being built"
    )
    return result


def main(argv: Sequence[str], prog: str = "food install") -> int:
    command = parser(prog)
    args = command.parse_args(argv)
    if args.root == "":  # an unset variable in a script must not mean this machine
        command.error("--root is an empty string: give a directory")
    if args.site is not None and (not args.root or args.remove or not os.path.isabs(args.site)):
        command.error("--site must be an absolute path, and must be used with --root and without --remove")
    if args.as_version is not None and not args.site:
        command.error("--as-version can be used only together with --site")
    os.umask(0o022)  # root's may be stricter, and the daemon's user must be able to read the library
    try:
        for line in _stage(args) if args.root else _on_this_node(args, argv):
            print(line)
    except (Refused, OSError, subprocess.SubprocessError) as error:
        print(f"{prog}: {error}", file=sys.stderr)
        return 1
    return 0


def _on_this_node(args: argparse.Namespace, argv: Sequence[str]) -> Iterable[str]:
    if os.geteuid() != 0:
        raise Refused("this command must be run as root")
    if args.remove:
        return node.remove()
    interpreter = python.find(args.python)
    copy = Path(files.LOCAL.library, "food").resolve()
    if copy == files.PACKAGE and python.has_other_food(interpreter, copy):
        # This is the installed copy, which root's PATH leads to. After an upgrade, pip's copy is the one to install.
        os.execv(interpreter, [interpreter, "-I", "-m", "food", "install", *argv])
    return node.install(interpreter)


def _stage(args: argparse.Namespace) -> Iterable[str]:
    """Write or remove the files below --root, without touching the system. Return the lines to print."""
    root = Path(args.root).resolve()
    if root == node.ROOT:
        raise Refused("--root / would skip the system checks and not create food's user: to install here, omit --root")
    if args.remove:
        files.remove(root, shared_with_package=True)
        return [f"food is removed from {root}"]
    if args.site:  # the interpreter is on the target machine, so it cannot be checked here
        layout = files.Layout("/usr", args.site, packaged=True)
        interpreter, version = args.python, args.as_version or __version__
    else:
        layout, interpreter, version = files.LOCAL, python.find(args.python), files.version()
    files.check_complete(layout)
    files.put(root, layout, interpreter, version, sync=False)
    return [f"food's files are in {root} (version {version}, for {interpreter})"]
