"""The free memory and the OOM kills of this machine and its cgroups."""

from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

_SPARE = 0.1
"""The share of a limit that stays free: a step needs more memory than a boundary shows."""
_AVAILABLE = ("MemFree:", "Active(file):", "Inactive(file):", "KReclaimable:")
"""The lines of a NUMA node that count towards the machine's MemAvailable."""
_CGROUP_FILES = (
    ("memory.max", "memory.current", "anon shmem"),
    ("memory.limit_in_bytes", "memory.usage_in_bytes", "total_rss total_shmem"),
)
"""Of version 2 and 1: the limit, the usage, and the lines of memory.stat that the kernel cannot reclaim."""


def room(root: Path = Path("/")) -> int:
    """The bytes that may still be taken: the least of what the machine and each cgroup above this process has."""
    rooms = [_room_of_host(root)]
    for folder in _cgroups(root):
        for limit_file, usage_file, lines in _CGROUP_FILES:
            with suppress(OSError, ValueError):  # no such version, or "max"
                limit, stat = int((folder / limit_file).read_text()), _numbers(folder / "memory.stat")
                used = sum(stat.get(line, 0) for line in lines.split()) or int((folder / usage_file).read_text())
                rooms.append(limit - int(_SPARE * limit) - used)
    return min(rooms)


def oom_kills(root: Path = Path("/")) -> int:
    """The number of processes that the kernel's OOM killer has ended in this process's cgroup; 0 if it is unknown."""
    files = (folder / name for folder in _cgroups(root) for name in ("memory.events", "memory.oom_control"))
    return next((found["oom_kill"] for found in map(_numbers, files) if "oom_kill" in found), 0)


def _room_of_host(root: Path) -> int:
    """Without the NUMA nodes that have no CPU: on GH200 and GB200, Linux counts the GPUs' memory as such nodes."""
    if not (machine := _numbers(root / "proc/meminfo")):
        return 1 << 62
    available, total = machine["MemAvailable:"], machine["MemTotal:"]
    for folder in root.glob("sys/devices/system/node/node[0-9]*"):
        with suppress(OSError):
            if not (folder / "cpulist").read_text().strip():
                node = _numbers(folder / "meminfo", column=2)  # as in "Node 4 MemFree: 100 kB"
                available -= sum(node.get(line, 0) for line in _AVAILABLE)
                total -= node.get("MemTotal:", 0)
    return (available - int(_SPARE * total)) << 10


def _cgroups(root: Path) -> Iterator[Path]:
    with suppress(OSError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, controllers, path = line.split(":", 2)
            if not controllers or "memory" in controllers.split(","):
                own = Path(path.lstrip("/"))
                yield from (root / "sys/fs/cgroup" / controllers / each for each in (own, *own.parents))


def _numbers(path: Path, column: int = 0) -> dict[str, int]:
    try:
        rows = (line.split()[column:] for line in path.read_text().splitlines() if line)
        return {name: int(number) for name, number, *_ in rows}
    except OSError, ValueError:
        return {}
