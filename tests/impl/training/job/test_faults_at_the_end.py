"""The driver in the runs that the search of the training machine has found: several faults where a loop ends."""

import copy
import os
import threading
import time
from contextlib import suppress
from datetime import timedelta
from functools import partial
from itertools import count

import pytest
import torch

import coxless
from coxless.errors import UnfinishedJobError
from coxless.runtime.abandoned_ranks import mark_abandoned
from coxless.runtime.run_identity import prefix_of
from coxless.stores.connection import Connection
from coxless.stores.torch_stores import fresh_clone
from coxless.training import DataParallel
from coxless.training.driver import journal
from coxless.training.driver.progress import Progress
from coxless.training.machine.restore import Ending
from tests.impl.crews import QUICK
from tests.impl.training.ranks import Crew, Harbour, Killed, X, leave, together

pytestmark = pytest.mark.usefixtures("loopback")


def trainer_of(crew, **options):
    model = torch.nn.BatchNorm1d(X.shape[1])
    return DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.1), **options)


def learn(trainer, total, stop=None):
    for step in trainer.steps(total):
        trainer.model(X).square().mean().backward()
        if step.position == stop:
            break


def successor(trainer, **options):
    """Kill the only rank, and start it again."""
    crew = trainer.crew
    crew.harbour.kill(crew.member)
    return trainer_of(Crew(crew.harbour, 0, crew.member.number + 1), **options)


def die(*_, **__):
    raise Killed


@pytest.mark.parametrize(("stop", "start_over"), [(0, False), (2, True)])
def test_a_job_that_has_stopped_early_starts_over_only_until_its_script_has_ended(store, stop, start_over):
    first = trainer_of(Crew(Harbour(store, 1), 0), start_over=start_over)
    learn(first, 4, stop)
    second = successor(first, start_over=start_over)
    learn(second, 4, stop)
    second.crew.advance = die
    with pytest.raises(Killed):
        leave(second)
    with pytest.raises(UnfinishedJobError, match=f"have made all {stop} updates"):
        learn(successor(second, start_over=start_over), 4, stop)


def test_a_job_that_may_start_over_does_not_after_its_last_update(store):
    first = trainer_of(Crew(Harbour(store, 1), 0), start_over=True)
    advance = first.crew.advance
    first.crew.advance = lambda *args, **more: (die if first.position == 2 else advance)(*args, **more)
    with pytest.raises(Killed):
        learn(first, 2)
    with pytest.raises(UnfinishedJobError, match="have made all 2 updates"):
        learn(successor(first, start_over=True), 2)


@pytest.mark.parametrize("frozen", ["before its look at the store", "before its write"])
def test_a_late_ending_of_a_rank_that_was_left_behind_does_not_stop_the_job_that_has_gone_back(store, frozen):
    first = trainer_of(Crew(Harbour(store, 1), 0))
    learn(first, 2)
    checkpoint = copy.deepcopy(first.state_dict())
    learn(first, 4)
    end = partial(Progress(first._driver.replica).ended, Ending(4, 4, 0, frozenset({0})), first.crew.iteration.number)
    second = successor(first)
    second.load_state_dict(checkpoint)
    learn(second, 4, stop=3)
    if frozen == "before its write":
        first.crew.published = lambda name: None
    end()
    third = successor(second)
    third.load_state_dict(checkpoint)
    learn(third, 4)
    torch.testing.assert_close(third.model.state_dict(), first.model.state_dict(), rtol=0, atol=0)
    leave(third)
    if frozen == "before its look at the store":
        end()
    assert Progress(third._driver.replica).ending() == Ending(4, 4, 0, frozenset({0}))


@pytest.mark.slow
def test_a_break_counts_once_if_the_rank_that_had_missed_it_dies(store, monkeypatch):
    """Rank 0 is restarted and breaks. Rank 1 has an error before that `break`, takes rank 0 back, and is killed."""
    monkeypatch.setitem(os.environ, "COXLESS_REJOIN_TIMEOUT", "60")
    timing = QUICK | {"heartbeat_timeout": timedelta(seconds=50)}  # a killed thread leaves, and a slow one is to stay
    stops, faults, has_left = [], [InterruptedError, Killed], threading.Event()

    def first_loop(trainer, rank, life):
        trainer.local("stops", "faults")
        for step in trainer.steps(10**6):
            if (rank, life, step.position) == (0, 0, 1):
                raise Killed
            if not stops and step.position > 1 and step.size == 2:
                stops.append(step.position)
            if rank == 1 and stops and faults:
                assert has_left.wait(60)
                raise faults.pop(0)
            trainer.model(X).square().mean().backward()
            if step.position in stops:
                return
            time.sleep(0.01)

    def script(rank, life):
        with coxless.join(fresh_clone(store), rank=rank, world_size=2, **timing) as crew:
            trainer = trainer_of(crew)
            try:
                first_loop(trainer, rank, life)
            except InterruptedError:
                first_loop(trainer, rank, life)
            has_left.set()
            learn(trainer, stops[0] + 2)
        return trainer.position, int(trainer.model.num_batches_tracked)

    def supervise(rank):
        for life in count():
            try:
                return script(rank, life)
            except Killed:
                continue

    results = together([partial(supervise, rank) for rank in (0, 1)], timeout=120)
    assert (results, faults) == ([(stops[0] + 2, stops[0] + 3)] * 2, [])


@pytest.mark.slow
def test_the_first_rank_does_not_repeat_its_code_after_the_loop_on_a_model_that_others_have_changed(store, monkeypatch):
    """It would save weights that are not those of the training. The state counts as too large for a copy."""
    monkeypatch.setitem(os.environ, "COXLESS_REJOIN_TIMEOUT", "60")
    monkeypatch.setattr(journal, "COPIED_BYTES", 0)
    timing = QUICK | {"heartbeat_timeout": timedelta(seconds=50)}

    def script(rank):
        with coxless.join(fresh_clone(store), rank=rank, world_size=2, run_id="tests", **timing) as crew:
            trainer = trainer_of(crew)
            learn(trainer, 2)
            if rank == 0:
                raise Killed
            torch.nn.init.zeros_(trainer.model.weight)

    def restart_once():
        try:
            with suppress(Killed):
                script(0)
            script(0)
        finally:
            mark_abandoned(Connection(fresh_clone(store)), prefix_of("tests"), 0)

    first, other = together([restart_once, partial(script, 1)])
    assert [type(first), type(other)] == [UnfinishedJobError] * 2
    assert "the others have changed their models" in str(first) and "rank 0, the first participant" in str(other)
