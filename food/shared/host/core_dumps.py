"""Keep a process's memory, which holds keys and secrets, out of core dumps."""

import contextlib
import resource


def forbid_core_dumps() -> None:
    """Forbid core dumps of this process and of those that it starts. Pacemaker gives its resources no limit."""
    _, hard = resource.getrlimit(resource.RLIMIT_CORE)
    resource.setrlimit(resource.RLIMIT_CORE, (0, hard))
    # The kernel ignores that limit if it pipes dumps to a program, but still leaves out the filtered memory: core(5).
    with contextlib.suppress(OSError), open("/proc/self/coredump_filter", "wb", buffering=0) as file:
        file.write(b"0")
