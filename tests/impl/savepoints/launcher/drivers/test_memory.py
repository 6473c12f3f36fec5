"""Where slots go, and how much room there is."""

import itertools
import os
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from coxless.launcher import host_memory
from coxless.savepoints.launcher.drivers import memory
from coxless.savepoints.slots import Base
from coxless.storage.disks import Mount

MIB = 1 << 20
PADDED = 4 * MIB + 65536 + 262144


@pytest.fixture
def slots(tmp_path, monkeypatch):
    monkeypatch.setattr(memory, "room", Mock(return_value=20 * MIB))
    monkeypatch.setattr(memory, "mount_of", lambda path: Mount(path.name, "tmpfs" if path.name == "shm" else "ext4"))
    with closing(memory.Memory([tmp_path / "shm", tmp_path / "missing", tmp_path])) as made:
        yield made


def size_of(slot):
    return os.fstat(slot.descriptor).st_size


def test_a_slot_has_room_to_grow_and_is_resized_only_beyond_that(slots):
    sizes = [size_of(slots.reserve(0, 0, size)) for size in (4 * MIB, 4 * MIB + 9, PADDED, 8 * MIB, 4 * MIB)]
    assert sizes == [PADDED, PADDED, PADDED, 8 * MIB + 131072 + 262144, PADDED]


def test_memory_that_is_promised_to_a_slot_is_not_free(slots):
    slot = slots.reserve(0, 0, 4 * MIB)
    assert slots.free() == 20 * MIB - PADDED
    os.write(slot.descriptor, bytes(2 * MIB))
    assert slots.free() == 22 * MIB - PADDED


def test_a_file_whose_disk_fails_is_neither_measured_nor_in_the_way(slots, monkeypatch):
    descriptor, close = slots.reserve(0, 0, 30 * MIB).descriptor, os.close
    with monkeypatch.context() as patch:
        for name in ("fstat", "close"):
            patch.setattr(os, name, Mock(side_effect=OSError("Input/output error")))
        assert slots.free() == 20 * MIB
        slots.put(0, 0, None)
    close(descriptor)
    assert slots.get(0, 0) is None


def test_a_slot_becomes_a_file_from_the_first_byte_that_does_not_fit(slots, caplog):
    for grows, lacking in itertools.product((False, True), (-1, 0, 1)):
        slots.close()
        memory.room.return_value = PADDED - lacking
        if grows:
            slots.reserve(0, 0, MIB)
        slot = slots.reserve(0, 0, 4 * MIB)
        assert (slot.in_memory, size_of(slot)) == (lacking < 1, PADDED)
    (warning,) = caplog.messages
    assert "a slot of 4 MiB, and 4 MiB are free" in warning and slots.in_files and slots.free() == PADDED - 1
    with pytest.raises(OSError, match=r"^8 MiB fit neither"):
        memory.Memory([]).detached(8 * MIB)


def test_bases_and_fetched_slots_replace_no_slot_of_a_rank(slots):
    own, base = {key: slots.reserve(*key, 9) for key in itertools.product(range(2), range(3))}, Base("key", 9)
    assert slots.reserve_base(0, base) and slots.reserve_base(1, None) is None
    slots.seal_base(0, base)
    os.close(slots.detached(9))
    assert slots.reserve_base(1, base) is None and {key: slots.get(*key) for key in own} == own


def test_a_backup_needs_a_disk_other_than_that_of_the_checkpoints(slots):
    assert [memory.is_other_disk(Path(each), Path("b")) for each in ("a", "b", "c", "shm")] == [
        True,
        False,
        True,
        False,
    ]
    assert memory.is_other_disk(Path("b"), None)


def test_the_room_is_the_least_of_the_machine_and_its_cgroups_less_a_tenth(tmp_path):
    assert host_memory.room(tmp_path) == 2**62
    for name, text, room in (
        ("proc/meminfo", "MemTotal: 1000 kB\nMemAvailable: 700 kB", 614400),
        ("proc/self/cgroup", "3:memory:/a/b:c", 614400),
        ("sys/fs/cgroup/memory/a/memory.limit_in_bytes", "5000", 614400),
        ("sys/fs/cgroup/memory/a/memory.usage_in_bytes", "2000", 2500),
        ("sys/fs/cgroup/memory/a/memory.stat", "total_rss 300\ncache 9", 4200),
    ):
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
        assert host_memory.room(tmp_path) == room
