"""Lists the places at which the host waits for the GPU, in each step of a rank that is alone.

torch's sync debug mode sees the waits within operators, such as `item`. A profile function sees the explicit ones.
A poll is a wait if it finds work that has not ended.
"""

import sys
import warnings
from contextlib import contextmanager
from pathlib import Path

import torch
from classifier import Classifier, batch_of, clip, optimizers_of
from harness import on_stand_in, report
from workload import device, set_up

import coxless
from coxless.training import DataParallel
from coxless.training.state.backup import FIRST_STEPS

STEPS, WARM_UP = 12, FIRST_STEPS + 1  # an entry has the waits of the step before it
BLOCKING = {"synchronize", "_cuda_synchronize", "_accelerator_synchronizeDevice"}


class Waits:
    def __init__(self):
        self._places, self._is_inside = [], False

    def take(self):
        """Those since the last call."""
        places, self._places = self._places, []
        return places

    @contextmanager
    def watching(self):
        with warnings.catch_warnings(action="always"):
            warnings.showwarning = self._warned
            if device() == "cuda":
                torch.cuda.set_sync_debug_mode("warn")
            for kind in (torch.cuda.Event, torch.cuda.Stream):
                kind.query = self._counting(kind.query)
            sys.setprofile(self._called)
            yield
            sys.setprofile(None)

    def _warned(self, message, _, file, line, *__):
        if "called a synchronizing" in str(message) and not self._is_inside:
            self._places.append(f"an operator at {Path(file).name}:{line}")

    def _called(self, frame, event, function):
        if event.startswith("c_") and (name := function.__name__) in BLOCKING:
            self._is_inside = event == "c_call"
            if self._is_inside:
                self._places.append(place_of(name, frame))

    def _counting(self, query):
        def poll(polled):
            place = place_of("query", sys._getframe(1))
            if not (has_ended := query(polled)) and self._places[-1:] != [place]:
                self._places.append(place)
            return has_ended

        return poll


def place_of(name, frame):
    while "/torch/" in frame.f_code.co_filename:
        frame = frame.f_back
    return f"{name} at {Path(frame.f_code.co_filename).name}:{frame.f_lineno}"


def wait_in_six_ways():
    value, event = torch.ones(1, device="cuda"), torch.cuda.Event()
    value.item()
    value.cpu()
    torch.cuda.current_stream().synchronize()
    torch.cuda.synchronize()
    event.record()
    event.synchronize()
    value.add_(1) if on_stand_in() else torch.cuda._sleep(10**8)
    event.record()
    while not event.query():
        pass


set_up()
model, pairs, waits, seen = Classifier([]), batch_of(0).to(device()), Waits(), {}
with coxless.join_from_env() as crew:
    trainer = DataParallel(crew, model, *optimizers_of(model, []))
    trainer.local("waits")
    with waits.watching():
        for number, body in enumerate(("plain", "report, average and clip"), 1):
            steps = []
            for step in trainer.steps(number * STEPS):
                steps.append(waits.take())
                loss = model(step.shard(pairs))
                loss.backward()
                if body != "plain":
                    step.report(loss=loss)
                    step.average()
                    clip(model)
            seen[body] = steps[WARM_UP:]
        waits.take()
        if device() == "cuda":
            wait_in_six_ways()
report(steps=seen, control=waits.take())
