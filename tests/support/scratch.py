"""A mount namespace in which a test may install and remove programs without changing the machine. Needs root."""

from __future__ import annotations

import subprocess
from pathlib import Path

# A private PID namespace is needed because a user cannot be deleted while any visible process has its UID.
NAMESPACES = ("unshare", "--mount", "--propagation", "private", "--pid", "--fork", "--kill-child", "--mount-proc")
HANGS_S = 500  # dpkg alone may take minutes on a busy machine


def in_scratch(directory: Path, script: str) -> subprocess.CompletedProcess[str]:
    """Run a shell script that sees copies of /usr, /etc and /var/lib without food, and empty /var/log and /run."""
    lines = ["set -e"]
    for top in ("usr", "etc", "var/lib"):
        upper, work = directory / "upper" / top, directory / "work" / top
        for part in (upper, work):
            part.mkdir(parents=True, exist_ok=True)
        lines.append(f"mount -n -t overlay -o lowerdir=/{top},upperdir={upper},workdir={work} overlay /{top}")
    lines += [f"mount -n -t tmpfs tmpfs {place}" for place in ("/run", "/var/log")]
    # food may be installed on this machine: the test must not pass because of that.
    lines.append("rm -rf /usr/local/lib/food /usr/lib/ocf/resource.d/food /usr/local/bin/food /usr/local/bin/foodctl")
    lines.append("rm -rf /usr/sbin/fence_food_gate /usr/lib/food /var/lib/food /var/lib/dpkg/info/food.*")
    lines.append("rm -f /var/lib/man-db/auto-update")  # or each dpkg takes seconds to rewrite this machine's index
    lines.append("sed -i /^food:/d /etc/passwd /etc/group /etc/shadow /etc/gshadow")
    return subprocess.run(
        [*NAMESPACES, "bash", "-c", "\n".join([*lines, script])],
        capture_output=True,
        text=True,
        check=False,
        timeout=HANGS_S,
        cwd="/",
    )


def run_to_end(directory: Path, script: str) -> str:
    """Run a script with `in_scratch`, assert that it reaches its end, and return its output and error output.

    The script stops at the first failing line, so no line may use `&&`, and each `!` must be in parentheses.
    """
    done = in_scratch(directory, f"{script}\necho complete")
    assert done.stdout.endswith("complete\n"), done.stdout + done.stderr[-3000:]
    return done.stdout + done.stderr
