"""The parser of mountinfo."""

import os

from lb.fs.mounts import parse_mounts, read_mounts


def test_mount_points_are_unescaped_and_optional_fields_are_skipped():
    table = (
        b"20 1 8:1 / / rw,relatime - ext4 /dev/sda1 rw\n"
        b"21 20 0:300 /a\\040-\\040b /srv/my\\040\\134\xff\rfiles rw shared:1 - fuse.sshfs h:/ rw\n"
    )
    assert [(each.device, each.point, each.kind) for each in parse_mounts(table)] == [
        (os.makedev(8, 1), b"/", "ext4"),
        (os.makedev(0, 300), b"/srv/my \\\xff\rfiles/", "fuse.sshfs"),
    ]


def test_own_mounts_include_proc():
    device = os.stat("/proc/self").st_dev
    assert (b"/proc/", "proc") in [(each.point, each.kind) for each in read_mounts() if each.device == device]
