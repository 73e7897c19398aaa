"""Read the kernel's table of mounts."""

import os
import re


class MountEntry:
    """One line of /proc/self/mountinfo; see proc(5). Not a NamedTuple, because `typing` slows the guardian's start."""

    def __init__(self, line: str) -> None:
        mount, _, file_system = line.partition(" - ")
        self.id, _, self.device, root, point, *_ = mount.split(" ")
        self.root, self.point = unescape(root), unescape(point)
        self.type, *_, self.options = file_system.split(" ")


def read_mounts(path: str | os.PathLike[str] = "/proc/self/mountinfo") -> list[MountEntry]:
    with open(path, "rb") as file:
        return [MountEntry(os.fsdecode(line.removesuffix(b"\n"))) for line in file]


def unescape(field: str) -> str:
    """Decode the octal escapes that mountinfo and fstab use for whitespace and backslashes."""
    if "\\" not in field:
        return field  # the usual case, which need not compile the pattern
    return re.sub(r"\\([0-7]{3})", lambda escape: chr(int(escape[1], 8)), field)
