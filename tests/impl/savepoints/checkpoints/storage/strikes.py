"""Chooses the requests that a fault hits."""

import math
import threading
from dataclasses import dataclass, field

ONCE, TWICE, FOR_GOOD = 1, 2, math.inf
"""botocore makes two attempts, so the second fault in a row reaches the retries of s3fs."""
EACH = None
"""In place of a number: the first attempts of all requests fail, in one run."""


@dataclass
class Strike:
    """Hits so many `times` in a row, from the `nth` request on that the fault can hit."""

    fault: str = ""
    nth: float | None = math.inf
    times: float = ONCE
    seen: list[str] = field(default_factory=list)
    hit: list[str] = field(default_factory=list)
    _lock: threading.Lock = field(default_factory=threading.Lock)

    def hits(self, request):
        with self._lock:
            self.seen.append(request)
            if self.nth is EACH:
                is_hit = self.seen.count(request) % (self.times + 1) > 0
            else:
                is_hit = self.nth < len(self.seen) <= self.nth + self.times
            if is_hit:
                self.hit.append(request)
            return is_hit

    def __str__(self):
        return f"{self.fault}, {self.times} times from request {self.nth} on: {self.hit[:2]}"


def files_in(folder):
    return {str(each.relative_to(folder)): each.read_bytes() for each in folder.rglob("*") if each.is_file()}


def write_files(folder, contents):
    folder.mkdir(parents=True, exist_ok=True)
    for name, content in contents.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_bytes(content)
    return folder
