#!/bin/sh
{ # Inside braces, a header that was cut short is a syntax error, and not a script that succeeds.
# Install or upgrade food on this node without network access. A zip archive of wheels follows these lines.
# deploy/bundle fills in the values. The header checks the file and the node; food/install/offline.py does the rest.
set -eu

version=@VERSION@
python_version=@PYTHON_VERSION@
arch=@ARCH@
archive_sha256=@ARCHIVE_SHA256@
header_lines=@HEADER_LINES@

usage="usage: sh $0 [--python PYTHON] [--version]"
python=

fail() { # MESSAGE [EXIT_CODE]
    echo "food bundle: $1" >&2
    exit "${2:-1}"
}

[ -f "$0" ] || fail "the bundle cannot be read from a pipe: save it to a file, and run sh FILE" 2
while [ $# -gt 0 ]; do
    case $1 in
        --python)
            [ -n "${2-}" ] || fail "--python needs a path; $usage" 2
            python=$2
            shift
            ;;
        --python=?*) python=${1#*=} ;;
        --version)
            echo "food $version"
            exit 0
            ;;
        -h | --help)
            echo "$usage"
            echo "Install or upgrade food $version, for Python $python_version on $arch. Run it as root. It does not start food."
            exit 0
            ;;
        *) fail "$1 is not an option; $usage" 2 ;;
    esac
    shift
done

[ "$(id -u)" = 0 ] || fail "must be run as root"
[ "$(tail -n "+$((header_lines + 1))" "$0" | sha256sum)" = "$archive_sha256  -" ] ||
    fail "$0 is damaged or incomplete (wrong SHA-256 checksum): copy it again"
[ "$(uname -m)" = "$arch" ] ||
    fail "this bundle is for $arch, and this node is $(uname -m): build one with deploy/bundle --arch $(uname -m)"

if [ -z "$python" ]; then
    python=$(PATH=/usr/bin:$PATH command -v "python$python_version") ||
        fail "this bundle is for Python $python_version, and this node has no python$python_version: install it, give its path with --python, or build a bundle for the node's Python with deploy/bundle --python-version"
fi
# The name of the binary interface tells PyPy and free-threaded builds apart, which cannot load the wheels.
found=$("$python" -Es -c 'import sys, sysconfig
abi = "cpython-%d%d-" % sys.version_info[:2]
actual = sysconfig.get_config_var("SOABI") or abi
sys.stdout.write("%d.%d" % sys.version_info[:2] if actual.startswith(abi) else actual)') ||
    fail "cannot run $python: give the path of Python $python_version with --python"
[ "$found" = "$python_version" ] ||
    fail "this bundle is for Python $python_version, and $python is ${found:-not a Python}: name another one with --python, or build a bundle for it with deploy/bundle --python-version"

wheels=$(mktemp -d) || fail "cannot create a temporary directory: set TMPDIR"
trap 'rm -rf "$wheels"' EXIT
trap 'exit 1' HUP INT TERM
"$python" -IB -c 'import glob, sys, zipfile
_, bundle, wheels = sys.argv
try:
    zipfile.ZipFile(bundle).extractall(wheels)
    zipfile.ZipFile(*glob.glob(glob.escape(wheels) + "/food-*.whl")).extractall(wheels + "/installer")
except OSError as error:
    sys.exit(f"food bundle: cannot unpack into {wheels}: {error}: free some space there, or set TMPDIR")
sys.path.insert(0, wheels + "/installer")
from food.install.offline import main
sys.exit(main(wheels))' "$0" "$wheels"
exit
}
