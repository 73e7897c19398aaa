"""Inject each fault of shell_faults.py into a copy of the checkout, where a test of the plain run must fail."""

import os
import shutil
import subprocess
import sys

import pytest
from faults.shell_faults import FAULTS
from support.marks import only_long
from support.paths import ROOT

FOUND_BY = {
    "score_outlives_daemon": "unit/guardian/test_reconciler.py",
    "failed_fencing_is_proof": "unit/guardian/controllers/test_peer_check.py",
    "pause_goes_unnoticed": "unit/guardian/controllers/test_peer_check.py",
    "vanished_store_is_forgotten": "unit/guardian/startup/test_bootstrap_record.py",
    "every_local_user_is_admitted": "unit/gateway/listen/test_admission.py",
    "watch_skips_compacted_change": "unit/gateway/services/watch/test_service.py",
    "joined_reads_are_stale": "unit/gateway/backend/test_batched_gets.py",
    "check_passes_without_a_read": "unit/foodctl/health/test_evaluation.py",
    "restore_overwrites_a_key": "unit/foodctl/backups/test_restore.py",
    "command_outlives_its_lock": "unit/foodctl/test_commands.py",
}
TESTS_FAILED = 1  # pytest's exit code

each_fault = pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.name)


@each_fault
def test_seeded_fault_still_applies_to_the_code(fault):
    assert (ROOT / fault.path).read_text().count(fault.right) == 1


@pytest.fixture(scope="module")
def checkout(tmp_path_factory):
    return shutil.copytree(ROOT, tmp_path_factory.mktemp("copy") / "checkout", ignore=shutil.ignore_patterns(".*"))


@only_long
@each_fault
def test_plain_run_detects_seeded_fault(fault, checkout):
    """A test fails with the fault, and that same test passes without it."""

    def run(source, option):
        (checkout / fault.path).write_text(source)
        # Without -B, the bytecode of the faulty module could be taken for that of the right one.
        argv = [sys.executable, "-B", "-m", "pytest", "-q", "-x", option, f"tests/{FOUND_BY[fault.name]}"]
        environment = {**os.environ, "FOOD_LONG": "no"}
        return subprocess.run(argv, cwd=checkout, env=environment, capture_output=True, text=True, check=False)

    right = (ROOT / fault.path).read_text()
    broken, control = run(right.replace(fault.right, fault.wrong), "--cache-clear"), run(right, "--last-failed")
    assert broken.returncode == TESTS_FAILED and "1 failed" in broken.stdout, broken.stdout
    assert control.returncode == 0 and "1 passed" in control.stdout, control.stdout
