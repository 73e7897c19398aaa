"""Make files and their names survive a power loss. Every function raises OSError on failure."""

import contextlib
import os


def sync_path(path: str | os.PathLike[str]) -> None:
    """Sync a file or a directory. A new name is durable only once its directory has been synced."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def sync_parent(path: str | os.PathLike[str]) -> None:
    sync_path(os.path.dirname(path) or ".")


def replace_file(path: str | os.PathLike[str], data: bytes, mode: int, temporary: str) -> None:
    """Give a file new content atomically and durably. `temporary` is a path beside it that no other writer uses."""
    with contextlib.suppress(FileNotFoundError):
        os.unlink(temporary)
    # A buffered file raises an error where os.write would silently write only a part.
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    os.rename(temporary, path)
    sync_parent(path)
