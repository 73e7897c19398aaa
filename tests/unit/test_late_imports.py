"""Tests that each process imports everything at startup, because an upgrade replaces its files while it runs."""

import ast
import re

import pytest
from support.paths import ROOT

# These functions select the process's job, and import its modules before the work starts.
AT_THE_START = {
    "__init__.py": {"__getattr__"},
    "__main__.py": {"_import_and_run", "_print_help"},
    "gateway/__main__.py": {"main", "check"},
    "guardian/node_certificate.py": {"_issue"},  # the guardian has loaded that module, as one of its LATE_IMPORTS
    "daemon/fence_gate_command.py": {"main"},
    "daemon/storage/checks.py": {"check_start"},  # the daemon starts a new scrubber process for this check
    "foodctl/__main__.py": {"_import_and_run"},
    "foodctl/pacemaker_commands.py": {"_doctor", "_reinit", "_restart", "_setup", "_switchover", "_witness"},
    "foodctl/coordination.py": {"_run_command"},
    "foodctl/drill/arguments.py": {"_drill"},
    "foodctl/status/collect.py": {"collect"},
    "foodctl/status/commands.py": {"_diagnosis"},
    "foodctl/member_commands.py": {"_load_setup_offer", "_warn_of_short_consensus"},
    "foodctl/backups/commands.py": {"do_backup", "do_check_backup", "do_restore"},
}


def imports_food(node):
    if isinstance(node, ast.ImportFrom):
        return node.level > 0 or node.module.split(".")[0] == "food"
    return isinstance(node, ast.Import) and any(alias.name.split(".")[0] == "food" for alias in node.names)


@pytest.mark.quick
def test_functions_import_food_only_at_the_start_of_a_process():
    found = {}
    for path in (ROOT / "food").rglob("*.py"):
        text = path.read_text()
        if not re.search(r"^ +(from|import) ", text, re.M):  # parsing them all takes seconds
            continue
        for node in ast.walk(ast.parse(text)):
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and any(map(imports_food, ast.walk(node))):
                found.setdefault(str(path.relative_to(ROOT / "food")), set()).add(node.name)
    assert found == AT_THE_START
