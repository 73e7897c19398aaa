"""Fake Pacemaker and Corosync CLI tools for tests without a cluster: one shell script with many names.

These files are in its directory:
calls           one line for each call
score           the promotion score of node n1; score.NODE is another node's
floor           its permanent promotion score; floor.NODE is another node's
attribute.NAME  a node attribute of n1; attribute.NAME.NODE is another node's
clone           the clone's XML; without it, the CIB has no clone
nodelist        Corosync's node list
output.TOOL     what that tool prints first
refuse.NAME     makes the writes of that node attribute fail
hang.TOOL       makes that tool hang; slow.TOOL makes it take 1.2 s; fail.TOOL makes it fail with the file's text
"""

from __future__ import annotations

from pathlib import Path

SCRIPT = """#!/bin/sh
tool=${0##*/}
cd "$FAKE_TOOLS" || exit 1
printf '%s\\n' "$tool $*" >>calls
[ ! -e "hang.$tool" ] || exec sleep 300
[ ! -e "slow.$tool" ] || sleep 1.2
case $tool in attrd_updater | crm_*)  # GLib cannot convert their arguments in the C locale
    [ -z "$(printf %s "$*" | LC_ALL=C tr -d '\\001-\\177')" ] ||
        { echo "$tool: Invalid byte sequence in conversion input" >&2; exit 64; } ;;
esac
if [ -e "fail.$tool" ]; then cat "fail.$tool" >&2; exit 1; fi
case $* in *node_state*-next-keys*) [ -e next-keys ] || exit 105; exec cat next-keys ;; esac
case $* in *self::clone*) [ -e clone ] || exit 105; exec cat clone ;; esac
[ ! -e "output.$tool" ] || cat "output.$tool"
action= name= node= value= file=score
while [ $# -gt 0 ]; do
    case $1 in
        -v | -U) action=set value=$2; shift ;;
        --update=*) action=set value=${1#*=} ;;
        -D) action=delete ;;
        -G) action=get ;;
        -N) node=$2; shift ;;
        -n) name=$2; shift ;;
        -l) [ "$2" != forever ] || file=floor; shift ;;
        -r) shift ;;
    esac
    shift
done
case $tool in
    corosync-cmapctl) exec cat nodelist ;;
    crm_mon) echo "<pacemaker-result/>"; exit 0 ;;
    crm_resource | getent | cibadmin | stonith_admin) exit 0 ;;
esac
[ -z "$name" ] || file=attribute.$name
if [ "$action" = set ] && [ -e "refuse.$name" ]; then
    printf '%s\\n' "Could not update $name=$value: Transport endpoint is not connected (-107)" >&2
    exit 102
fi
[ "$node" = n1 ] || file=$file.$node
case $action in
    set) printf '%s\\n' "$value" >.$$ && exec mv .$$ "$file" ;;  # atomically, because tests and other tools read it
    delete) [ ! -e "$file" ] || exec rm -f "$file" ;;
    get) [ -e "$file" ] || exit 105; exec cat "$file" ;;
esac
"""
TOOLS = (
    "crm_master",
    "crm_attribute",
    "attrd_updater",
    "crm_resource",
    "crm_mon",
    "cibadmin",
    "stonith_admin",
    "corosync-cmapctl",
    "getent",
)
NODES = {"n1": "127.0.2.1", "n2": "127.0.2.2"}


def write_atomically(path: Path, text: str) -> None:
    """Replace a file that another process may be reading."""
    temporary = path.with_name(f".{path.name}.new")
    temporary.write_text(text)
    temporary.rename(path)


def write_secret(path: Path, secret: bytes = bytes(range(64)), mode: int = 0o400) -> Path:
    """Write a secret file for the parameter key_file, and return its path."""
    path.unlink(missing_ok=True)
    path.write_bytes(secret)
    path.chmod(mode)
    return path


class FakeCli:
    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.bin = directory / "bin"
        self.bin.mkdir(parents=True, exist_ok=True)
        self.list_nodes(NODES)
        (directory / "calls").touch()
        for name in TOOLS:
            (self.bin / name).write_text(SCRIPT)
            (self.bin / name).chmod(0o755)

    def environment(self) -> dict[str, str]:
        return {"FAKE_TOOLS": str(self.directory), "PATH": f"{self.bin}:/usr/sbin:/usr/bin:/sbin:/bin"}

    def list_nodes(self, addresses: dict[str, str]) -> None:
        """Set Corosync's node list. Its first node is the local one."""
        lines = ["nodelist.local_node_pos (u32) = 0\n"]
        for number, (name, address) in enumerate(addresses.items()):
            lines += [f"nodelist.node.{number}.name (str) = {name}\n"]
            lines += [f"nodelist.node.{number}.ring0_addr (str) = {address}\n"]
        write_atomically(self.directory / "nodelist", "".join(lines))

    def list_resources(self, *names: str) -> None:
        """Make cibadmin report these food resources."""
        cib = "".join(f'<primitive class="ocf" id="{name}" provider="food" type="food"/>' for name in names)
        (self.directory / "output.cibadmin").write_text(f"<resources>{cib}</resources>")

    def force_secret(self, name: str) -> None:
        """Make cibadmin report that an operator has forced the switch to the secret with this name."""
        write_atomically(self.directory / "next-keys", f'<nvpair name="#food-force-keys" value="{name}"/>')

    def make_n2_promotable(self) -> dict[str, object]:
        """Give n2 a score, and return the packet in which a daemon reports n2 as its only peer."""
        write_atomically(self.directory / "score.n2", "100\n")
        return {"voters": ["n2"], "needed": 1, "away": []}

    def calls(self, *substrings: str) -> list[str]:
        """Return the recorded calls that contain all of these substrings."""
        lines = (self.directory / "calls").read_text().splitlines()
        return [line for line in lines if all(substring in line for substring in substrings)]

    @property
    def score(self) -> str | None:
        """The promotion score of n1."""
        return self.read("score")

    def attribute(self, name: str) -> str:
        """Return a node attribute of n1, or "" if it is not set."""
        return self.read(f"attribute.{name}") or ""

    def read(self, file: str) -> str | None:
        try:
            return (self.directory / file).read_text().strip()
        except FileNotFoundError:
            return None
