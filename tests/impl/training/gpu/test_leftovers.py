"""What a failed process group has held is freed at once. The garbage collector may take hours to come to it."""

import gc
import os
import time
from collections import Counter
from contextlib import nullcontext
from functools import partial

import pytest

import coxless
from coxless._internal.introspection.heap import instances
from coxless.training import DataParallel, EpochGroup
from coxless.training.group.bucket import Bucket
from coxless.training.group.sentinel import Sentinel
from coxless.training.update import Averager
from coxless.training.update.reducer import Reducer
from coxless_traces.testkit.gpu import FakeNccl, device
from tests.impl.training.gpu.jobs import TIMEOUT, X, die, is_first_life, loss_of, network, rows_of

pytestmark = pytest.mark.processes
KINDS = (EpochGroup, Sentinel, FakeNccl, Averager, Reducer, Bucket)


def alive():
    device._awaited.clear()  # the imitated device keeps the work that no operator has waited for
    return Counter(type(each).__name__ for each in instances(*KINDS))


def train(body, place):
    """Return what is alive before the kill, and what is beyond that afterwards."""
    gc.disable()
    (model, optimizer), seen = network(), []
    with coxless.join_from_env(min_ranks=3) as crew:
        trainer = DataParallel(crew, model, optimizer, backend=FakeNccl, timeout=TIMEOUT, bucket_bytes=64)
        trainer.local("seen")
        for step in trainer.steps(8):
            if step.position == 3:
                gc.collect()
                seen.append(alive())
            elif step.position == 7 and seen:
                deadline = time.monotonic() + 2  # the background thread drops what was aborted
                while (more := alive() - seen[0]) and time.monotonic() < deadline:
                    time.sleep(0.05)
                seen.append(more)
            with step if body == "with" else nullcontext():
                if step.position == 4 and os.environ["RANK"] == "2" and is_first_life():
                    if place == "before the pass":
                        die()
                    FakeNccl.abort_next_collective(then=die)
                loss_of(model, X[rows_of(step)]).backward()
                if body != "plain":
                    step.average()
    return seen


@pytest.mark.long
@pytest.mark.parametrize(
    ("body", "place"),
    [("average", "before the pass"), ("plain", "before the pass"), ("with", "in a collective")],
)
def test_the_survivors_of_a_kill_keep_nothing_of_their_old_group(crew, body, place):
    for before, more in crew(3, partial(train, body, place)).results[:2]:
        assert len(before) == len(KINDS)
        assert not more
