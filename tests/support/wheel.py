"""Build the sdist, the wheel and a git repository of this source tree, for pip to install. Needs a package index."""

import os
import shutil
import subprocess
import sys

from support.paths import ROOT

SYSTEM_PYTHON = "/usr/bin/python3"


def run(*argv, **keywords):
    done = subprocess.run([*map(str, argv)], capture_output=True, text=True, check=False, umask=0o022, **keywords)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout + done.stderr


def copy_source(target):
    """Copy the source tree to `target`: builds leave files behind, and git would miss uncommitted changes."""
    return shutil.copytree(ROOT, target, ignore=shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build"))


def build(directory):
    """Build and return (sdist, wheel, build output). The wheel is built from the sdist, which tests that too."""
    output = run(sys.executable, "-m", "build", "--outdir", directory, copy_source(directory / "source"))
    shutil.rmtree(directory / "source")
    return next(directory.glob("*.tar.gz")), next(directory.glob("*.whl")), output


def git_url(directory):
    copy_source(directory)
    run("git", "init", "--quiet", directory)
    run("git", "add", ".", cwd=directory)
    run("git", "-c", "user.name=test", "-c", "user.email=test@food.example", "commit", "-qm", "food", cwd=directory)
    return f"git+file://{directory}"


def environment(python, directory, *requirements):
    run(python, "-m", "venv", directory)
    run(directory / "bin/pip", "install", "--quiet", *requirements, cwd="/")
    return directory


def other_python(directory):
    """Return FOOD_OTHER_PYTHON or else conda-forge's newest Python, or None if micromamba is missing too."""
    if os.environ.get("FOOD_OTHER_PYTHON"):
        return os.environ["FOOD_OTHER_PYTHON"]
    return conda_python(directory, "python")


def find_python(directory, version):
    """Return a Python of a version such as "3.12": the system's, FOOD_OTHER_PYTHON or conda-forge's. None if none."""
    for python in filter(None, (SYSTEM_PYTHON, os.environ.get("FOOD_OTHER_PYTHON"))):
        if python_version(python) == version:
            return python
    return conda_python(directory, f"python={version}")


def python_version(python):
    return run(python, "-c", "import sys; print(*sys.version_info[:2], sep='.')").strip()


def conda_python(directory, package):
    """Install a Python from conda-forge below `directory`, and return its path. None without micromamba."""
    if not shutil.which("micromamba"):
        return None
    place = ("--root-prefix", directory / "mamba", "--prefix", directory / "python")
    run("micromamba", "create", "--yes", "--quiet", *place, "--override-channels", "--channel", "conda-forge", package)
    return directory / "python/bin/python3"
