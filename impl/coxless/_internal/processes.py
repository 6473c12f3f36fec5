"""Identifies a process, so that another one on the same host can tell whether it still runs."""

import os
from pathlib import Path
from typing import NamedTuple, Self


def pid_namespace() -> str:
    """The boot and the namespace in which this process's pid counts; "" if they are not known."""
    try:
        if os.readlink("/proc/self") != str(os.getpid()):  # /proc is that of another namespace
            return ""
        return f"{Path('/proc/sys/kernel/random/boot_id').read_text().strip()} {os.readlink('/proc/self/ns/pid')}"
    except OSError:
        return ""


class ProcessId(NamedTuple):
    """A process on some host."""

    pid: int = 0
    scope: str = ""
    """Its pid namespace and its user, since /proc may hide the processes of other users."""
    started: str = ""
    """In clock ticks since the boot, because pids are reused."""

    @classmethod
    def own(cls) -> Self:
        """This process."""
        namespace = pid_namespace()
        return cls(os.getpid(), namespace and f"{namespace} {os.getuid()}", namespace and _start_time(os.getpid()))

    def is_alive(self) -> bool | None:
        """Whether it still runs; None if that cannot be seen from here."""
        return _start_time(self.pid) == self.started if self.scope and self.scope == self.own().scope else None


def stat_fields(pid: int) -> list[str]:
    """The fields of `/proc/PID/stat` after the name, beginning with the state; empty if there is no such process."""
    try:
        return Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()
    except OSError:
        return []


def _start_time(pid: int) -> str:
    fields = stat_fields(pid)
    return fields[19] if len(fields) > 19 and fields[0] != "Z" else ""
