"""Tests for parsing the kernel's table of mounts."""

import os

from food.shared.host.mountinfo import read_mounts


def test_optional_fields_escapes_and_an_empty_source_are_parsed(tmp_path):
    (tmp_path / "mountinfo").write_bytes(
        b"22 1 8:1 / / rw - ext4 /dev/sda1 rw\n"
        b"30 22 0:26 /a\\040b /mnt/\\011\\134040\xff\r rw shared:4 master:1 - cgroup  rw,memory\n"
    )
    plain, odd = read_mounts(tmp_path / "mountinfo")
    assert (plain.id, plain.device, plain.root, plain.point, plain.type) == ("22", "8:1", "/", "/", "ext4")
    assert (odd.root, os.fsencode(odd.point)) == ("/a b", b"/mnt/\t\\040\xff\r")
    assert (odd.type, odd.options) == ("cgroup", "rw,memory")
