"""Tests for `food install` into a staging root, and for the wheel. tests/processes/install uses full nodes."""

import ast
import os
import re
import runpy
import subprocess
import sys
import tomllib

import pytest
from support.marks import only_long, plain_cases
from support.paths import AGENT, ROOT

from food import __version__
from food.install import agent_launcher, files
from food.install.agent_bundle import bundle
from food.install.command import main

pytestmark = pytest.mark.quick

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())
AGENT_MODULES = sorted(AGENT.parent.glob("*.py"))


@pytest.fixture(autouse=True)
def umask():
    before = os.umask(0o077)
    yield
    os.umask(before)


def test_the_wheel_has_every_package_and_all_that_the_installer_needs():
    setuptools = PROJECT["tool"]["setuptools"]
    packages = {".".join(path.parent.relative_to(ROOT).parts) for path in ROOT.glob("food/**/__init__.py")}
    assert {*setuptools["packages"]} == packages | {"food.install.agent", "food.install.deploy"}
    data = setuptools["package-data"]
    assert [f"{top}/{name}" for top in ("agent", "deploy") for name in data[f"food.install.{top}"]] == [
        *files.PACKAGE_DATA
    ]
    carried = {str(path.relative_to(ROOT)) for pattern in files.PACKAGE_DATA for path in ROOT.glob(pattern)}
    placed = {name for name, _ in files.installed_paths(files.Layout("/usr", "", packaged=True))}
    needed = placed | {"deploy/debian/food.postrm", *(f"agent/{path.name}" for path in AGENT_MODULES)}
    pages = [page for page in ROOT.glob("deploy/handbook/**/*.md") if page.parent.name != "internals"]
    links = {page.parent / link for page in pages for link in re.findall(r"\]\(([\w./-]+)[#)]", page.read_text())}
    assert carried >= needed | {str(path.resolve().relative_to(ROOT)) for path in (*pages, *links)}
    assert not [name for name in carried if "/internals/" in name]
    assert {name.split("/")[1] for name in carried - needed} == {"handbook", "recipes", "monitoring", "ansible"}


def test_version_is_defined_in_one_place(capsys):
    runpy.run_path(str(AGENT))["meta_data"]()
    assert f'<resource-agent name="food" version="{__version__}">' in capsys.readouterr().out
    programs = [AGENT, *AGENT_MODULES, ROOT / "pyproject.toml", *ROOT.glob("food/**/*.py")]
    assert [path for path in programs if f'"{__version__}"' in path.read_text()] == [ROOT / "food/__init__.py"]


def test_ruff_reads_every_script():
    paths = (path for top in ("agent", "deploy", "tests") for path in (ROOT / top).rglob("*"))
    plain = (path for path in paths if path.is_file() and not path.suffix)
    firsts = {str(path.relative_to(ROOT)): path.read_bytes().partition(b"\n")[0] for path in plain}
    scripts = {name for name, first in firsts.items() if first.startswith(b"#!") and b"python" in first}
    assert "agent/food" in scripts and scripts <= {*PROJECT["tool"]["ruff"]["extend-include"]}


@only_long
def test_a_staging_root_gets_all_files_and_a_second_installation_leaves_nothing_of_the_first(tmp_path):
    library = tmp_path / "usr/local/lib/food"
    for name in ("food/former.py", "food.new/interrupted.py", "bin/python3"):
        (library / name).parent.mkdir(parents=True)
        (library / name).touch()
    assert main(["--root", str(tmp_path)]) == 0
    assert {path.name for path in library.iterdir()} == {"food", "bin"} and not (library / "food/former.py").exists()
    assert all(path.stat().st_mode & 0o026 == 0o004 for path in (library / "food").rglob("*"))
    assert [*library.glob("food/guardian/__pycache__/guardian.*.pyc")]
    agent = tmp_path / files.AGENT[1:]
    assert f"\npython={sys.executable}\n" in agent.read_text() and agent.stat().st_mode & 0o777 == 0o755
    for program in (tmp_path / "usr/local/bin/food", tmp_path / "usr/local/bin/foodctl"):
        assert program.read_text().startswith(f"#!{sys.executable} -Es\n") and program.stat().st_mode & 0o777 == 0o755
    assert f'version="{files.version()}"' in subprocess.check_output([agent, "meta-data"], text=True)

    copy = [sys.executable, "-Es", "-m", "food", "install", "--root", tmp_path, "--remove"]  # it removes itself
    subprocess.run(copy, cwd=library, check=True)
    assert [path for path in tmp_path.rglob("*") if path.is_file()] == [library / "bin/python3"]


def test_a_file_that_cannot_be_written_leaves_the_old_installation_whole(tmp_path):
    def contents():
        return {path: path.read_bytes() for path in tmp_path.rglob("*") if path.is_file()}

    arguments = ["--root", str(tmp_path), "--site", "/usr/lib/site", "--as-version"]
    assert main([*arguments, "1"]) == 0
    before = contents()
    (tmp_path / files.AGENT[1:]).with_name(".food.new").mkdir()  # the last file to be written
    assert main([*arguments, "2"]) == 1
    assert contents() == before


def test_a_package_gets_a_distributions_paths(tmp_path):
    words = ["--root", str(tmp_path), "--site", "/usr/lib/site", "--python", "/usr/bin/python3.99"]
    assert main([*words, "--as-version", "7+8"]) == 0
    assert not (tmp_path / "usr/local").exists() and not [*tmp_path.rglob("*.pyc")]
    assert '__version__ = "7+8"' in (tmp_path / "usr/lib/site/food/__init__.py").read_text()
    agent = (tmp_path / files.AGENT[1:]).read_text()
    assert "\npython=/usr/bin/python3.99\n" in agent and '"/usr/bin/food"' in agent and '"7+8"' in agent
    assert (tmp_path / "usr/lib/sysusers.d/food.conf").exists()


def test_the_bundled_agent_is_self_contained_and_imports_little():
    source = bundle(AGENT.parent)
    tree = ast.parse(source)
    assert all(f"# Start of agent/{path.name}\n" in source for path in AGENT_MODULES if path.stem != "__init__")
    assert "sys.path" not in source
    eager = {alias.name for node in tree.body if isinstance(node, ast.Import) for alias in node.names}
    assert eager == {"fcntl", "gc", "os", "sys", "time"}, "every action waits for these imports"
    assert not [node for node in tree.body if isinstance(node, ast.ImportFrom)]
    assert not re.findall(r"^\s*(?:from|import) (?:food|agent)\b", source, re.MULTILINE)


def test_the_agents_modules_can_share_one_namespace():
    names = []
    for path in (AGENT, *AGENT_MODULES):
        for node in ast.parse(path.read_text()).body:
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                names.append(node.name)
            elif isinstance(node, ast.Assign | ast.AnnAssign):
                stored = (part for part in ast.walk(node) if isinstance(getattr(part, "ctx", None), ast.Store))
                names += {part.id for part in stored if isinstance(part, ast.Name)}
            elif isinstance(node, ast.Import | ast.ImportFrom):
                assert not any(alias.asname for alias in node.names), path
    assert {name for name in names if names.count(name) > 1} == {"TYPE_CHECKING"}


def test_each_workaround_names_its_versions_and_an_existing_test():
    text = "".join(path.read_text() for path in (*AGENT_MODULES, ROOT / "food/install/agent_launcher.py"))
    references = re.findall(r"Versions: .+\n[ #]*Test: (?:(\w+) in )?(?:tests/cluster/)?(\S+)", text)
    assert len(references) == text.count("Versions:") == text.count("Test:") >= 7
    for test, file in references:
        assert (f"def {test}(" if test else "") in (ROOT / "tests/cluster" / file).read_text()


def installed_agent(tmp_path, python=sys.executable):
    assert main(["--root", str(tmp_path), "--site", "/usr/lib/site", "--python", python]) == 0
    return tmp_path / files.AGENT[1:]


# Runs `-Es FILE ACTION` or `-Ic LOADER ARGUMENTS` as a Python that is too old would.
OLD_PYTHON = f"""#!{sys.executable}
import runpy, sys
sys.version_info = (3, 9, 18)
_, flags, *sys.argv = sys.argv
exec(sys.argv[0]) if flags == "-Ic" else runpy.run_path(sys.argv[0], run_name="__main__")
"""


@plain_cases(1)
@pytest.mark.parametrize(
    ("python", "start_reason"),
    [(None, "install food on this node"), (OLD_PYTHON, "needs Python 3.11")],
    ids=["removed", "too old"],
)
def test_another_python_monitors_and_stops_if_the_installed_one_cannot(tmp_path, monkeypatch, python, start_reason):
    (tmp_path / "python3.12").symlink_to(sys.executable)
    monkeypatch.setattr(
        agent_launcher, "SPARE_PYTHONS", (f"{tmp_path}/python3.[2-9][0-9]", f"{tmp_path}/python3.1[1-9]")
    )
    if python:
        (tmp_path / "python3").write_text(python)
        (tmp_path / "python3").chmod(0o755)
    agent = installed_agent(tmp_path, str(tmp_path / "python3"))
    environment = {"OCF_RESOURCE_INSTANCE": "food", "FOOD_COMMAND": "/nowhere/food"}
    environment |= dict.fromkeys(("FOOD_RUN_DIR", "FOOD_LOG_DIRECTORY"), str(tmp_path))
    for action, code in (("monitor", 7), ("stop", 0), ("start", 5)):
        done = subprocess.run([agent, action], env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == code, done.stderr
    assert start_reason in done.stderr


def test_the_installed_agent_gives_its_metadata_without_python(tmp_path):
    """The action must be fast: a cleanup that arrives while Pacemaker waits for the metadata ends the controller."""
    agent = installed_agent(tmp_path, "/bin/false")
    assert subprocess.check_output([agent, "meta-data"]) == subprocess.check_output(
        [sys.executable, AGENT, "meta-data"]
    )
    subprocess.run(["sh", "-n", agent], check=True)


@only_long
def test_the_installed_agent_is_compiled_once_and_works_without_that_copy(tmp_path):
    agent, run = installed_agent(tmp_path), tmp_path / "run"
    (tmp_path / "fcntl.py").write_text("raise SystemExit('imported from the current directory')")

    def monitor():
        environment = {"OCF_RESOURCE_INSTANCE": "food", "FOOD_RUN_DIR": str(run)}
        return subprocess.run([agent, "monitor"], env=environment, cwd=tmp_path, check=False).returncode

    assert monitor() == 7 and not run.exists(), "the guardian makes it, with the right mode"
    run.mkdir()
    assert monitor() == 7
    (copy,) = run.rglob("*.pyc")
    written = copy.stat()
    assert monitor() == 7 and os.path.samestat(written, copy.stat())
    for size in (1000, 3):
        os.truncate(copy, size)
        assert monitor() == 7
    agent.write_text(agent.read_text().replace("    return OCF_NOT_RUNNING\n", "    return 77\n"))
    assert monitor() == 77, "an upgrade"
    if os.geteuid() == 0:
        copy.unlink()
        os.chown(run, 12345, 12345)
        assert monitor() == 77 and not copy.exists(), "root would run that user's code"


@pytest.mark.parametrize(
    ("name", "program", "text"),
    [
        ("my python", "exit 0", "cannot be used in a script's first line"),
        ("p" * 128, "exit 0", "only 127 bytes"),
        ("python3.9", "exit 1", "is older than 3.11"),
    ],
    ids=["space", "long", "old"],
)
def test_a_python_that_cannot_run_the_agent_is_refused(tmp_path, capsys, name, program, text):
    python = tmp_path / name
    python.write_text(f"#!/bin/sh\n{program}\n")
    python.chmod(0o755)
    assert main(["--root", str(tmp_path / "root"), "--python", str(python)]) == 1
    assert text in capsys.readouterr().err and not (tmp_path / "root").exists()


@pytest.mark.parametrize("words", [["--root", ""], ["--site", "/usr/lib"], ["--as-version", "1"], ["--rem"], []])
def test_invalid_arguments_and_non_root_users_are_refused(words, monkeypatch, capsys):
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    if words:
        with pytest.raises(SystemExit, match="2"):
            main(words)
    else:
        assert (main(words), capsys.readouterr().err) == (1, "food install: this command must be run as root\n")


def test_no_pattern_matches_the_bytecode_that_pip_writes_beside_a_script():
    scripts = [path for pattern in files.PACKAGE_DATA for path in ROOT.glob(pattern) if path.suffix == ".py"]
    caches = {script.parent / "__pycache__" for script in scripts}
    assert caches and not [pattern for pattern in files.PACKAGE_DATA for cache in caches if cache.match(pattern)]
