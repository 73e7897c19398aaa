"""Anonymous files in memory, for data that must not reach a disk, or wait for one."""

import io
import os


def open_memory_file(content: bytes = b"") -> io.FileIO:
    """Return an unbuffered file with this content, which only its owner can open by `path_of`."""
    if hasattr(os, "memfd_create"):
        descriptor = os.memfd_create("food")  # noqa: TID251  # the ban on this call sends all others here
    else:  # a Python that was built for an old C library, as conda-forge's are
        descriptor = os.open("/dev/shm", os.O_TMPFILE | os.O_EXCL | os.O_RDWR, 0o600)
    os.fchmod(descriptor, 0o600)
    with open(descriptor, "wb", closefd=False) as writer:  # unlike os.write, it raises if the memory runs out halfway
        writer.write(content)
    return io.FileIO(descriptor, "r+")


def path_of(file: io.FileIO) -> str:
    """Return a path by which this process, or a child that inherits the descriptor, can open the file."""
    return f"/proc/self/fd/{file.fileno()}"
