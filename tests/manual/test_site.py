"""Tests that deploy/dev/site builds the handbook without a warning, into a searchable site that needs no network."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from pathlib import Path

import pytest
from support.marks import only_long
from support.paths import ROOT

pytestmark = only_long  # test_pages.py checks the links in the plain run

HANDBOOK = ROOT / "deploy" / "handbook"
PAGES = {str(page.relative_to(HANDBOOK).with_suffix("")) for page in HANDBOOK.glob("*/*.md")} | {"README", "tutorial"}
INTERNALS = {page for page in PAGES if page.startswith("internals/")}
# What a browser loads by itself, as opposed to a link that the reader follows.
LOADED = re.compile(r"""<(?:script|img)[^>]* src="([^"]+)|<link[^>]* href="([^"]+)|url\(["']?([^"')]+)""")


def build(checkout: Path, folder: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([checkout / "deploy/dev/site", folder], capture_output=True, text=True, check=False)


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    built = build(ROOT, folder)
    assert (built.returncode, built.stdout) == (0, f"{folder}/index.html\n"), built.stderr
    return folder


def test_the_navigation_has_every_page_but_the_internals(site: Path) -> None:
    sidebar = (site / "README.html").read_text().partition('class="sidebar-tree"')[2].partition("</aside>")[0]
    assert {"README", *re.findall(r'href="([\w/-]+)\.html"', sidebar)} == PAGES - INTERNALS


def test_the_name_of_an_internal_page_is_a_link(site: Path) -> None:
    assert 'href="internals/contributing.html"' in (site / "README.html").read_text()


def test_every_page_is_in_the_search_index(site: Path) -> None:
    index = json.loads((site / "searchindex.js").read_text().removeprefix("Search.setIndex(").removesuffix(")"))
    assert set(index["docnames"]) == PAGES
    assert index["docnames"].index("guides/outage") in index["terms"]["quota_mib"]


def test_the_site_loads_only_its_own_files(site: Path) -> None:
    files = [*site.rglob("*.html"), *site.rglob("*.css")]
    loaded = {(file.parent, "".join(match)) for file in files for match in LOADED.findall(file.read_text())}
    paths = {folder / re.split("[?#]", url)[0] for folder, url in loaded if not url.startswith("data:")}
    assert len(paths) > 10
    assert [path for path in paths if not path.exists()] == []


def test_a_broken_link_fails_the_build(tmp_path: Path) -> None:
    """Two short pages stand in for the handbook, which takes much longer to build."""
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy", ignore=shutil.ignore_patterns("*.md"))
    for name in (".venv", "food"):
        (tmp_path / name).symlink_to(ROOT / name)
    (tmp_path / "deploy/handbook/README.md").write_text("# Handbook\n\n## Pages\n\n- [Tutorial](tutorial.md)\n")
    (tmp_path / "deploy/handbook/tutorial.md").write_text("# Tutorial\n\n[nowhere](README.md#no-such-heading)\n")
    built = build(tmp_path, tmp_path / "site")
    assert built.returncode != 0 and "no-such-heading" in built.stderr
    assert built.stderr.count("WARNING") == 1, "the link must be the only reason"
