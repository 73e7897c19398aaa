"""Find the stores of food resources that were renamed or deleted.

A resource's records and its default data directory are named after it. Under a new name, all nodes would look new, and
an empty cluster would serve the old one's clients. So a node that has such a store bootstraps only on request.
"""

import contextlib
import os

from food.guardian import locks
from food.guardian.processes import child_environment
from food.guardian.startup.store_location import has_store
from food.shared.parameter_files import read_json
from food.shared.parameters import resolve_parameters

CIB_FILE = "/var/lib/pacemaker/cib/cib.xml"
CIB_QUERY_S = 10.0
ORPHANS_MAX = 3  # each one lengthens the node attribute food-state


def find_orphaned_stores(location_path: str, data_dir: str) -> dict[str, str]:
    """Return the data directory of each resource that had data on this node, and is no longer in the CIB.

    The directory is "" if the store is not there any more. `location_path` and `data_dir` belong to the resource that
    is starting. This may block, but runs a tool only if the node has records of another resource.
    """
    directories = _other_data_directories(location_path)
    if not directories:
        return {}
    existing = _configured_resources()
    if os.path.splitext(os.path.basename(location_path))[0] not in existing:
        # systemd has started this instance ahead of its resource, so a stopped resource may be about to get its name.
        existing = {name for name in existing if name in directories and _is_running(name)}
    in_use = {os.path.realpath(directory) for name, directory in directories.items() if name in existing}
    orphans = {
        name: directory if has_store(directory) and directory != data_dir else ""
        for name, directory in directories.items()
        if name not in existing and os.path.realpath(directory) not in in_use  # or it lives on under another name
    }
    return dict(sorted(orphans.items(), key=lambda orphan: not orphan[1])[:ORPHANS_MAX])


def _other_data_directories(location_path: str) -> dict[str, str]:
    """Return the data directory of each other resource whose records show that it may have had data."""
    records, own_record = os.path.split(location_path)
    try:
        files = [os.path.splitext(file) for file in os.listdir(records)]
    except OSError:  # a trial instance has no records
        return {}
    names = {name for name, suffix in files if suffix in (".place", ".founded")} - {os.path.splitext(own_record)[0]}
    directories = {}
    for name in sorted(names):
        # As in bootstrap_record.py, a record that is damaged or that an early release did not store means yes.
        if read_json(f"{records}/{name}.founded").get("founded") is not False:
            with contextlib.suppress(ValueError):  # the file is not named after a resource
                default = resolve_parameters({"id": name}, {})["data_dir"]
                directories[name] = str(read_json(f"{records}/{name}.place").get("data_dir", default))
    return directories


def _is_running(resource: str) -> bool:
    run_dir = str(resolve_parameters({"id": resource}, {})["run_dir"])
    try:
        return locks.holder(os.path.join(run_dir, locks.GUARDIAN_LOCK)) is not None
    except OSError:
        return False


def _configured_resources() -> set[str]:
    """Return the names of the primitives in the CIB, or none if it cannot be read.

    The file may lag behind a rename, so it is only for a guardian that systemd starts while Pacemaker is down.
    """
    import re  # imported late, for a fast start
    import subprocess

    argv, cib = ["cibadmin", "--query", "--scope", "resources"], b""
    try:
        environment = child_environment(os.environ)
        cib = subprocess.run(argv, env=environment, capture_output=True, check=True, timeout=CIB_QUERY_S).stdout
    except (OSError, subprocess.SubprocessError):
        with contextlib.suppress(OSError), open(CIB_FILE, "rb") as file:
            cib = file.read()
    return set(re.findall(r'<primitive\b[^>]*\sid="([^"]*)"', os.fsdecode(cib)))
