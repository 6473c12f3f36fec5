"""What a process holds that its forks cannot have for themselves."""

import os
import sys
from contextlib import suppress
from pathlib import Path

_HARMLESS_FILES = (
    "/dev/null",
    "/dev/urandom",
    "/dev/random",
    "/dev/nvidiactl",
    *(f"/dev/nvidia{n}" for n in range(64)),
)
"""NVML opens the last ones. CUDA opens /dev/nvidia-uvm as well."""
_HARMLESS_THREADS = ("jemalloc_bg_thd",)
"""Of pyarrow. jemalloc handles a fork."""


def held_resources(*, after_fork: bool = False) -> set[tuple[str, str]]:
    """The open files, which all forks would share, and the threads, which they would lack: each with a description."""
    if after_fork:  # OpenBLAS ends its threads then, and starts them again when it needs them
        if (pid := os.fork()) == 0:
            os._exit(0)
        os.waitpid(pid, 0)
    held = set()
    for number in os.listdir("/proc/self/fd"):
        with suppress(OSError):  # that of the listing itself
            if (file := os.readlink(f"/proc/self/fd/{number}")) not in _HARMLESS_FILES:
                held.add((f"file {number}", f"{file} open"))
    for number in os.listdir("/proc/self/task"):
        with suppress(OSError):
            if Path(f"/proc/self/task/{number}/comm").read_text(errors="replace").strip() not in _HARMLESS_THREADS:
                held.add((f"thread {number}", "a thread"))
    for kind in ("cuda", "xpu", "mtia"):
        if getattr(sys.modules.get(f"torch.{kind}"), "_initialized", False):
            held.add((kind, f"{kind} initialized"))
    return held
