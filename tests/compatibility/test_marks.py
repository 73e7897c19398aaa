"""Code that exists only for the previous release expires when `food.PREVIOUS_RELEASE` is raised.

Such code has a comment with the word "compat", a colon, and the first two numbers of that release.
"""

import re
import subprocess

import pytest
from support.paths import ROOT

from food import PREVIOUS_RELEASE

pytestmark = pytest.mark.quick

WORD = "compat"
MARK = re.compile(rf"\b{WORD}:\s*(\d+(?:\.\d+)*)?", re.IGNORECASE)


def expired(lines, release):
    """Return the lines with a mark that does not name `release`."""
    allowed = release.rpartition(".")[0]
    return [line for line in lines if any(mark[1] != allowed for mark in MARK.finditer(line))]


def test_every_mark_names_the_previous_release():
    sources = ["agent", "deploy", "food", "tests", "pyproject.toml", "README.md"]  # a source archive has no `git grep`
    argv = ["grep", "-rI", "--line-number", "--ignore-case", "--exclude-dir=__pycache__", f"{WORD}:", *sources]
    found = subprocess.run(argv, cwd=ROOT, capture_output=True, text=True, check=False)
    assert found.returncode in (0, 1), found.stderr  # 1: no match
    places = expired(found.stdout.splitlines(), PREVIOUS_RELEASE)
    assert not places, "\n".join([f"only {PREVIOUS_RELEASE} is supported, so delete this code:", *places])


def test_a_mark_of_another_release_or_of_none_is_expired():
    good = [f"x = 1  # {WORD}: 1.10", f"# {WORD}: 1.10, which sends no y", f"<!-- {WORD}: 1.10. -->"]
    bad = [f"# {WORD}: {text}" for text in ("1.1", "1.9", "1.100", "1.10.0", "old nodes")]
    assert expired(good + bad, "1.10.0") == bad
    assert expired(good, "1.11.0") == good
