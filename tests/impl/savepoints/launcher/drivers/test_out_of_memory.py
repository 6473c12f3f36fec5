"""After a kill by the OOM killer, the log says so, and the savepoint leaves the memory before the restart."""

import os
from unittest.mock import Mock

import pytest
import torch

from coxless.launcher import host_memory
from coxless.savepoints.faults import Fault
from coxless.savepoints.launcher.drivers import memory, out_of_memory
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.state import GroupPhase
from coxless.savepoints.records import Copy
from coxless.storage.disks import Mount
from tests.impl.savepoints.handmade_slots import fill
from tests.impl.savepoints.launcher.states import PARTS, SAVED

pytestmark = pytest.mark.slow

WEIGHTS = torch.arange(5000.0)
KILLED = Fault(0, "was ended by SIGKILL", None)


@pytest.fixture
def restart(driver, events, monkeypatch):
    """Ends a start whose savepoint is in memory. Returns whether its slot has stayed there, and its contents."""
    monkeypatch.setattr(out_of_memory, "oom_kills", kills := Mock(return_value=7))
    monkeypatch.setattr(memory, "room", lambda: 1 << 30)
    monkeypatch.setattr(memory, "mount_of", lambda path: Mount(path.name, "ext4"))
    monkeypatch.setattr(memory, "_CHUNK", 10_000)
    image = fill(driver.memory.reserve(0, 0, 1 << 16).descriptor, SAVED.number, 6, {"weights": WEIGHTS})
    driver.keep(SAVED, PARTS[3], [image])
    driver.state = driver.state._replace(copies=(Copy(SAVED, (PARTS[3],)),))
    watch = out_of_memory.OutOfMemory(driver)

    def end(new_kills, fault=KILLED, phase=GroupPhase.DUE):
        kills.return_value += new_kills
        driver._retire(do.RetireStart(()))
        driver.state = driver.state.with_group(fault=fault, phase=phase)
        watch.check()
        while watch.delays_restart():
            watch._mover.join()
        assert torch.equal(image.tensor("/weights"), WEIGHTS)
        return "memfd" in os.readlink(f"/proc/self/fd/{image.extents[0].file.descriptor}")

    return end


def test_an_oom_kill_is_named_and_moves_this_and_later_savepoints_to_files(restart, driver, events, caplog):
    assert not restart(1)
    assert not driver.memory.reserve(0, 0, 9).in_memory and on.BytesRead() in events
    assert caplog.messages[0].startswith("the job is out of memory: the kernel's OOM killer has ended a process")
    restart(2)
    assert "2 processes" in caplog.messages[-1] and "raise the memory limit" in caplog.messages[-1]


def test_other_kills_and_starts_that_end_well_change_nothing(restart, driver, caplog):
    assert restart(0) and restart(1, fault=None) and restart(0)
    assert driver.memory.reserve(0, 1, 9).in_memory and not caplog.messages


def test_a_job_that_ends_leaves_the_disk_to_its_rescue(restart, caplog):
    assert restart(1, phase=GroupPhase.DOWN) and "out of memory" in caplog.text


def test_without_a_disk_the_savepoints_stay_in_memory(restart, driver, monkeypatch, caplog):
    monkeypatch.setattr(memory, "mount_of", lambda path: Mount(path.name, "tmpfs"))
    assert restart(1) and driver.memory.reserve(0, 0, 9).in_memory
    assert caplog.messages[-1].startswith("the savepoints stay in memory")


@pytest.mark.parametrize(
    ("line", "folder", "name"),
    [("0::/a/b", "a", "memory.events"), ("4:memory:/a/b", "memory/a/b", "memory.oom_control")],
    ids=["version 2", "version 1"],
)
def test_the_kills_are_those_of_the_nearest_cgroup_that_counts_them(tmp_path, line, folder, name):
    assert host_memory.oom_kills(tmp_path) == 0
    own = tmp_path / "sys/fs/cgroup" / folder
    for path, text in (
        (tmp_path / "proc/self/cgroup", line),
        (own / name, "oom 5\noom_kill 2"),
        (own.parent / name, "oom_kill 9"),
    ):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
    assert host_memory.oom_kills(tmp_path) == 2
