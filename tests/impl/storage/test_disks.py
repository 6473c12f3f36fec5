"""The mount of a path is the one that the kernel reaches, whatever the order of the mount table."""

import subprocess
import sys
from itertools import permutations
from pathlib import Path

import pytest

from coxless.storage.disks import Mount, mount_in

TABLE = """\
20 1 8:1 / / rw - ext4 root rw
21 20 0:1 / /data/old rw - tmpfs hidden rw
22 20 0:2 / /data rw shared:1 - tmpfs lower rw
23 22 0:3 / /data rw - tmpfs upper rw
24 23 0:4 / /data/new rw - tmpfs moved rw
25 20 0:5 / / rw - tmpfs over-the-root rw"""

COMPARE = r"""
import os, subprocess
from pathlib import Path
from coxless.storage.disks import mount_of

def mount(source, point):
    os.makedirs(point, exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", source, point], check=True)
    Path(point, "source").write_text(source)

odd = ["a b", "a\tb", "a\nb", "a\rb", "a\x0cb", "a\\040b", "-", os.fsdecode(b"a\xffb")]
for source, point in [("moved", "early"), ("hidden", "data/old"), ("lower", "data"), ("below", "data/deep")]:
    mount(source, point)
mount("upper", "data")
for folder in ("data/old", "data/deep", "data/new"):
    os.mkdir(folder)
subprocess.run(["mount", "--move", "early", "data/new"], check=True)
for number, name in enumerate(odd):
    mount(f"odd{number}", f"./{name}")
for folder in ["data", "data/old", "data/deep", "data/new", *odd]:
    folder = Path(folder).absolute()
    reached = next(each / "source" for each in (folder, *folder.parents) if (each / "source").exists())
    print(reached.read_text(), mount_of(folder / "job").source)
"""


def test_the_order_of_the_table_does_not_matter():
    expected = {"/data/old/job": "upper", "/data/new": "moved", "/data": "upper", "/database": "root"}
    for lines in permutations(TABLE.split("\n")):
        assert {path: mount_in("\n".join(lines), Path(path)).source for path in expected} == expected


def test_the_first_mount_may_be_its_own_parent_and_a_chroot_may_have_no_mount_at_its_root():
    assert mount_in("1 1 0:2 / / rw - rootfs none rw\n", Path("/job")) == Mount("/", "rootfs", "none")
    table = "30 20 0:1 / /proc rw - proc proc rw\n31 20 0:2 /runs /data rw - nfs server:/ rw\n"
    assert mount_in(table, Path("/data/job")) == Mount("/data", "nfs", "server:/", "/runs")
    assert mount_in(table, Path("/job")) == Mount()


@pytest.mark.processes
def test_moved_stacked_hidden_and_oddly_named_mounts_are_found_as_the_kernel_finds_them(tmp_path):
    if subprocess.run(["unshare", "--mount", "true"], check=False).returncode:
        pytest.skip("no mount namespace can be made here")
    command = ["unshare", "--mount", sys.executable, "-c", COMPARE]
    ended = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=120, check=False)
    assert ended.returncode == 0, ended.stderr
    reached, found = zip(*map(str.split, ended.stdout.splitlines()), strict=True)
    assert found == reached == ("upper", "upper", "upper", "moved", *(f"odd{number}" for number in range(8)))
