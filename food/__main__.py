"""The `food` command, which dispatches to one of its subcommands, and otherwise runs the guardian."""

import sys


def main() -> int:
    if sys.platform != "linux":
        print(f"food needs Linux, and this is {sys.platform}: use a virtual machine or a container", file=sys.stderr)
        return 1
    if sys.argv[1:2] == ["dev"]:
        from food.dev import main as dev

        return dev(sys.argv[2:])
    if sys.argv[1:2] == ["fence-gate"]:
        from food.daemon.fence_gate_command import main as fence_gate

        return fence_gate(sys.argv[2:])
    if sys.argv[1:2] == ["install"]:
        from food.install.command import main as install

        return install(sys.argv[2:])
    if sys.argv[1:2] == ["salvage"]:
        from food.salvage.command import main as salvage

        return salvage(sys.argv[2:])
    if sys.argv[1:2] == ["witness"]:
        from food.witness.command import main as witness

        return witness(sys.argv[2:])
    from food.guardian.__main__ import main as guardian

    return guardian()


if __name__ == "__main__":
    sys.exit(main())
