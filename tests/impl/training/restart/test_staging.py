"""A checkpoint of a GPU's state is exactly that of its step, although its copy overlaps the loop body."""

import logging
import math
import threading
import time
from functools import partial

import pytest
import torch
from torch import nn
from torch.utils._pytree import tree_map_only

import coxless
from coxless._internal import page_lock
from coxless.training import DataParallel
from coxless.training.restart import staging
from coxless.training.restart.saver import THREAD
from coxless_traces.testkit.gpu import gpu
from tests.impl.training.restart.lazy_gpu import LazyGpu

pytestmark = pytest.mark.processes
STEPS, EVERY, WIDTH = 10, 6, 48
MATRIX = 4 * WIDTH * WIDTH


def on_host(tree):
    return tree_map_only(torch.Tensor, lambda each: each.detach().cpu().clone(), tree)


class Job:
    """One rank, which notes its state after each update."""

    def __init__(self, folder, lockable=math.inf):
        page_lock.PIECE, staging.LARGE = 4096, MATRIX  # so that copies span pieces, and only matrices overlap
        self.folder, self.gpu, self.log = folder, LazyGpu(lockable), []
        logger = logging.getLogger("coxless.training.restart")
        logger.setLevel(logging.INFO)
        logger.addHandler(handler := logging.Handler())
        handler.emit = lambda record: self.log.append(record.getMessage())
        torch.manual_seed(0)
        self.model = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.BatchNorm1d(WIDTH), nn.Linear(WIDTH, 1)).to(gpu())
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.9)
        self.weight, self.states, self.lost = self.model[0].weight, {}, []

    def train(self, body, *, waits=True):
        """waits: whether each checkpoint is written before the next step."""
        with coxless.join_from_env() as crew:
            options = {"checkpoint": self.folder, "every": EVERY, "keep": STEPS, "observer": self._observe}
            trainer = DataParallel(crew, self.model, self.optimizer, **options)
            self.kept = trainer.keep(table=torch.zeros(WIDTH, WIDTH, device=gpu()))
            trainer.local("self", "body")  # they note what happens, and inject it
            for step in trainer.steps(STEPS):
                self.kept.table.add_(1)
                self.model(torch.randn(4, WIDTH).to(gpu())).square().mean().backward()
                if body(self, step) == "break":
                    break
                step.average()
                for thread in threading.enumerate() if waits else ():
                    if thread.name == THREAD:
                        thread.join()

    def _observe(self, event, _, details):
        if event == "applied":
            state = self.model.state_dict(), self.optimizer.state_dict()["state"], self.kept.table
            self.states[details["position"]] = on_host(state)
            self.lost.append(details["position"] - max(self._files(), default=0))

    def _files(self):
        return {int(each.stem.removeprefix("position-")): each for each in self.folder.glob("position-*.pt")}

    def outcome(self, **more):
        """Checks each checkpoint against the state of its step."""
        for position, file in self._files().items():
            saved = torch.load(file)
            found = saved["model"], saved["optimizer"]["state"], saved["values"]["table"]
            torch.testing.assert_close(found, self.states[position], rtol=0, atol=0)
        return {"saved": sorted(self._files()), "overlapped": self.gpu.overlapped, "log": "\n".join(self.log), **more}


def only_reads(job, step):
    job.most_locked = max(getattr(job, "most_locked", 0), sum(job.gpu.locked.values()))


def swaps_the_weights_and_back(job, step):
    kept = job.weight.data.clone()
    job.weight.data.copy_(kept.roll(1, 0))
    job.gpu.side.synchronize()
    job.weight.data.copy_(kept)


def decays_the_momentum(job, step):
    if step.position:
        job.optimizer.state[job.weight]["momentum_buffer"].data.mul_(0.5)


def train_quietly(folder):
    (job := Job(folder)).train(only_reads)
    return job.outcome(lockers=job.gpu.lockers, most=job.most_locked, left=len(job.gpu.locked))


def test_weights_and_moments_are_copied_beside_the_body_into_memory_that_was_locked_once(crew, tmp_path):
    (found,) = crew(1, partial(train_quietly, tmp_path)).results
    assert found["saved"] == [3, 6, 9, 10]
    assert found["overlapped"] == 3 * 2 * (MATRIX + 8 * 1021)  # with their checksums, and without the kept table
    assert (found["lockers"], found["left"]) == ({"coxless-page-lock"}, 0)
    assert 3 * MATRIX < found["most"] < 1 << 16  # about 55,000 bytes, and no power of two


def train_and_write(folder, body):
    (job := Job(folder)).train(body)
    return job.outcome()


@pytest.mark.parametrize("body", [swaps_the_weights_and_back, decays_the_momentum])
def test_a_copy_that_the_body_has_spoiled_is_taken_again_and_no_later_one_overlaps(crew, tmp_path, body):
    (found,) = crew(1, partial(train_and_write, tmp_path, body)).results
    assert found["saved"] == [4, 6, 9, 10]
    assert found["overlapped"] == 2 * (MATRIX + 8 * 1021)
    assert found["log"].count("has written to the state") == 1


def train_with_a_slow_check(folder, body):
    def slowly(tensor, checksum=staging._checksum):
        time.sleep(0.5 * tensor.is_cpu)
        return checksum(tensor)

    staging._checksum = slowly
    (job := Job(folder)).train(body, waits=False)
    return job.outcome(lost=max(job.lost))


def test_a_spoiled_copy_that_is_found_late_costs_no_more_updates_than_were_allowed(crew, tmp_path):
    (found,) = crew(1, partial(train_with_a_slow_check, tmp_path, decays_the_momentum)).results
    assert 3 not in found["saved"] and found["lost"] <= EVERY


def spoils_and_breaks(job, step):
    if step.position == 3:
        swaps_the_weights_and_back(job, step)
        step.average()
        return "break"


def break_at_a_spoiled_copy(folder):
    found = train_with_a_slow_check(folder, spoils_and_breaks)
    return found["saved"]


def test_a_break_saves_its_step_although_the_periodic_copy_of_that_step_is_spoiled(crew, tmp_path):
    assert crew(1, partial(break_at_a_spoiled_copy, tmp_path)).results == ([3],)


def load_during_a_copy(folder):
    job = Job(folder)
    with coxless.join_from_env() as crew:
        options = {"checkpoint": folder, "every": EVERY, "keep": STEPS, "observer": job._observe}
        trainer = DataParallel(crew, job.model, job.optimizer, **options)
        job.kept = trainer.keep(table=torch.zeros(1))
        trainer.local("job")
        for step in trainer.steps(5):
            job.model(torch.randn(4, WIDTH).to(gpu())).square().mean().backward()
            if step.position == 3 and not hasattr(job, "is_loaded"):
                job.is_loaded, state = True, on_host(trainer.state_dict())
                trainer.load_state_dict(state | {"model": state["model"] | {"0.weight": torch.ones(WIDTH, WIDTH)}})
    return job.outcome()


def test_a_load_waits_for_the_copy(crew, tmp_path):
    (found,) = crew(1, partial(load_during_a_copy, tmp_path)).results
    assert found["saved"] == [3, 5] and found["overlapped"]


def train_with_little_to_lock(folder):
    (job := Job(folder, lockable=3 * 4096)).train(decays_the_momentum)
    return job.outcome()


def test_memory_that_cannot_be_locked_is_named_and_used_all_the_same(crew, tmp_path):
    (found,) = crew(1, partial(train_with_little_to_lock, tmp_path)).results
    assert (found["saved"], found["overlapped"]) == ([3, 6, 9, 10], 0)
    assert found["log"].count("can be page-locked") == 1


def loses_the_context(job, step):
    job.gpu.is_dead = step.position == 6
    if job.gpu.is_dead:
        raise KeyError("the script's own")


def train_until_the_context_dies(folder):
    job = Job(folder)
    with pytest.raises(KeyError, match="the script's own"):
        job.train(loses_the_context)
    return job.outcome()


def test_a_copy_that_has_met_an_error_of_the_device_is_not_written_and_hides_no_error(crew, tmp_path):
    (found,) = crew(1, partial(train_until_the_context_dies, tmp_path)).results
    assert found["saved"] == [3]
    assert "no checkpoint of position 6 could be written" in found["log"] and "device-side assert" in found["log"]
