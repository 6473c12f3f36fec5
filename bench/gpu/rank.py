"""One rank, which trains when it is told to. Its arguments are a `Place` as JSON, and the descriptor for its answers.

Each line of its input names a method of `Rank` and its arguments, and is answered with one line. torchft's
environment runs this too, so it imports only the system that it trains with.
"""

import faulthandler
import importlib
import json
import os
import signal
import sys
import time
import traceback
from itertools import pairwise
from pathlib import Path
from typing import Any

import torch

from bench.gpu.orders import Place
from bench.gpu.waits import SPAN, waits_in
from bench.gpu.work import Updates, Work

COUNTED = 2
"""The steps in which waits are counted."""


class Rank:
    def __init__(self, place: Place) -> None:
        self.work = Work(place)
        self.updates: Updates = importlib.import_module(f"bench.gpu.with_{place.system}").train(self.work)

    def train(self, steps: int, clips: bool) -> float:
        """The seconds of a step, with the GPU idle before the first and after the last."""
        self.work.clips = clips
        self.work.synchronize()
        began = time.perf_counter()
        for _ in range(steps):
            if next(self.updates) != self.work.place.size:
                raise RuntimeError("an update was made without one of the ranks")
        self.work.synchronize()
        return (time.perf_counter() - began) / steps

    def block(self, steps: int) -> float:
        """The seconds of a step with clipping, after one that brings the ranks together."""
        self.train(1, clips=True)
        return self.train(steps, clips=True)

    def each(self, steps: int) -> list[float]:
        """The seconds of each step, without clipping."""
        return [self.train(1, clips=False) for _ in range(steps)]

    def phases(self, steps: int) -> list[list[tuple[float, float]]]:
        """For each step, the seconds of its four phases, on the GPU's clock and on the host's."""
        work, marks = self.work, list[tuple[Any, float]]()

        def mark(*_: object) -> None:
            event = torch.cuda.Event(enable_timing=True) if work.on_gpu else None
            marks.append((event and torch.cuda.current_stream().record_event(event), time.perf_counter()))

        unmarked, work.mark = work.mark, mark
        with work.optimizer.register_step_pre_hook(mark), work.optimizer.register_step_post_hook(mark):
            self.train(steps + 3, clips=True)
        work.mark = unmarked
        spans = [
            (first.elapsed_time(second) / 1e3 if first else ended - began, ended - began)
            for (first, began), (second, ended) in pairwise(marks)
        ]
        return [spans[4 * step : 4 * step + 4] for step in range(2, steps + 2)]  # in two, the host gets ahead

    def peak(self, clips: bool) -> int:
        """The most bytes that tensors take on the GPU during a step."""
        if not self.work.on_gpu:
            return 0
        torch.cuda.reset_peak_memory_stats()
        self.train(1, clips)
        return int(torch.cuda.max_memory_allocated())

    def waits(self, clips: bool) -> dict[str, float]:
        """How often the host waits in a step, in each way. The profiler slows all later steps down."""
        if not self.work.on_gpu:
            return {}
        self.work.clips = clips
        with torch.profiler.profile() as profiler, torch.profiler.record_function(SPAN):
            for _ in range(COUNTED):
                next(self.updates)
        profiler.export_chrome_trace(str(file := Path(self.work.place.folder, f"trace-{self.work.place.rank}.json")))
        return {way: count / COUNTED for way, count in waits_in(json.loads(file.read_bytes())["traceEvents"]).items()}

    def compile(self) -> None:
        self.work.model.compile()

    def _state(self) -> list[torch.Tensor]:
        states = [self.work.optimizer.state[each] for each in self.work.trained]
        return [*self.work.model.parameters(), *(state[name] for state in states for name in sorted(state))]

    def state_bytes(self) -> int:
        return sum(each.nbytes for each in self._state())

    def checksum(self) -> int:
        """Of the bits of the weights and the moments."""
        return hash(tuple(int(each.detach().view(torch.int32).sum()) for each in self._state()))

    def await_checkpoint(self) -> None:
        self.work.await_checkpoint()

    def lose(self, victim: int) -> float:
        """Let `victim` kill itself before its next backward pass. Return the seconds until an update without it."""
        place, struck = self.work.place, Path(self.work.place.folder, "struck")

        def die() -> None:
            struck.write_text(repr(time.monotonic()))
            os.kill(os.getpid(), signal.SIGKILL)

        if place.rank == victim:
            self.work.before_backward = die
        while next(self.updates) == place.size:
            pass
        self.work.synchronize()
        return time.monotonic() - float(struck.read_text())

    def regain(self) -> tuple[float, int]:
        """Train until an update has all ranks again. Return the seconds of that step, and its peak as in `peak`."""
        while True:
            if self.work.on_gpu:
                torch.cuda.reset_peak_memory_stats()
            began = time.monotonic()
            size = next(self.updates) or next(self.updates)  # a restarted rank yields 0 once it has the state
            self.work.synchronize()
            if size == self.work.place.size:
                return time.monotonic() - began, torch.cuda.max_memory_allocated() if self.work.on_gpu else 0


def serve(place: Place, descriptor: int) -> None:
    faulthandler.register(signal.SIGUSR1)
    with open(descriptor, "w", buffering=1) as answers:
        rank = Rank(place)
        print("null", file=answers)
        for line in sys.stdin:
            method, *arguments = json.loads(line)
            print(json.dumps(getattr(rank, method)(*arguments)), file=answers)


if __name__ == "__main__":
    try:
        serve(Place(*json.loads(sys.argv[1])), int(sys.argv[2]))
    except Exception:  # noqa: BLE001
        traceback.print_exc()
    os._exit(1)  # its threads would wait for ranks that have gone
