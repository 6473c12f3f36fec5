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
from pathlib import Path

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

    def state_bytes(self) -> int:
        moments = [each for state in self.work.optimizer.state.values() for each in state.values()]
        return sum(each.nbytes for each in (*self.work.model.parameters(), *moments))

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
