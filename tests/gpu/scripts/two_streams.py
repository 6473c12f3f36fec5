"""One rank, whose state a second stream updates. Its steps neither wait for the device nor allocate.

UNSYNCHRONIZED names a module of coxless whose waits for the device are left out. With CROWDED, the device has no room
for a second copy of the state.
"""

import os
import sys
import threading
import time

import torch
from harness import on_stand_in, report, stand_in, strike, track
from torch import nn

from coxless._internal import page_lock
from coxless.savepoints import frozen
from coxless.savepoints.rank.client import devices


def synchronize_unless_left_out(those, synchronize=devices.synchronize):
    if sys._getframe(1).f_globals["__name__"] != os.environ.get("UNSYNCHRONIZED"):
        synchronize(those)


def lock_in_an_hour(lock, acquire=page_lock.PageLock.acquire):
    """By the clock of its thread, so that a pause that includes it stands out."""
    locked_by.append(threading.current_thread().name)
    return acquire(lock)


locked_by, clock = [], time.perf_counter
time.perf_counter = lambda: clock() + 3600 * locked_by.count(threading.current_thread().name)
devices.synchronize, page_lock.PageLock.acquire = synchronize_unless_left_out, lock_in_an_hour
page_lock.PIECE, frozen.SMALLEST_BASE = 48 << 10, 1  # so that copies span pieces, and frozen weights are kept apart

model = nn.Module()
model.increment = nn.Parameter(torch.arange(40_000.0, device="cuda").view(200, 200), requires_grad=False)
model.dense = nn.Buffer(torch.zeros(200, 200, device="cuda"))
model.on_the_side = nn.Buffer(torch.zeros(200, 200, device="cuda"))
if "UNSYNCHRONIZED" not in os.environ:  # the copy of this one blocks, which would hide a missing wait
    model.with_gaps = nn.Buffer(torch.zeros(200, 400, device="cuda")[:, ::2])
if "CROWDED" in os.environ:
    model.large = nn.Buffer(torch.ones(96 << 20, dtype=torch.uint8, device="cuda"))
    # The rest is for the checksums, and for the 32 MiB that cuBLAS keeps.
    torch.cuda.set_per_process_memory_fraction((190 << 20) / torch.cuda.mem_get_info()[1])
side = torch.cuda.Stream()
side.wait_stream(torch.cuda.current_stream())
with torch.cuda.stream(side):
    model.on_the_side.zero_()  # it is still pending at a resume
summed = [name for name, _ in model.named_buffers() if name != "large"]

for step in track(model).range(24):
    strike(step)
    torch.cuda.set_sync_debug_mode("error" if step in (5, 6, 21, 22) else "default")
    for name in summed:
        with torch.cuda.stream(side if name == "on_the_side" else None):
            model.get_buffer(name).add_(model.increment)

torch.cuda.synchronize()
report(
    sums={name: model.get_buffer(name).cpu() for name in summed},
    locked_by=locked_by,
    pinned=stand_in().stand_in_bytes_copied_to_pinned() if on_stand_in() else None,
)
