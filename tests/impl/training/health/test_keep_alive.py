"""A transfer that makes progress outlasts every watchdog, and one that is stuck does not."""

import logging
import threading
import time
from datetime import timedelta
from functools import partial
from types import SimpleNamespace

import pytest
import torch

import coxless
from coxless.errors import CollectiveError, IterationTimeoutError
from coxless.protocol.notes import TRANSFER
from coxless.stores.torch_stores import fresh_clone
from coxless.training.driver import participants
from coxless.training.health import keep_alive
from coxless.training.health.keep_alive import KeepAlive
from tests.impl.crews import QUICK
from tests.impl.training.health.test_sick_ranks import events, learn, trainer_of, updates
from tests.impl.training.ranks import TIMING, together

SECOND = timedelta(seconds=1)

pytestmark = pytest.mark.usefixtures("loopback")


def test_it_gives_a_sign_each_second_publishes_only_a_long_transfer_and_ends_on_demand(monkeypatch):
    now, told, reason = [0.0], [], [None]
    monkeypatch.setattr(keep_alive, "time", SimpleNamespace(monotonic=lambda: now[0]))
    crew = SimpleNamespace(
        iteration=SimpleNamespace(number=7, index=0),
        timing=TIMING,
        send_heartbeat=lambda: told.append(now[0]),
        publish=lambda *words: told.append(words),
    )
    call = KeepAlive(crew, lambda: reason[0], lambda: None)
    for now[0] in (0.0, 0.5, 1.0, 1.5, 2.0):
        call()
    assert told == [0.0, 1.0, (TRANSFER, "7 1"), 2.0, (TRANSFER, "7 2")]
    reason[0] = "SIGTERM"
    with pytest.raises(CollectiveError, match="SIGTERM"):
        call()


@pytest.mark.long_after_first
@pytest.mark.slow
@pytest.mark.parametrize("stuck", [False, True])
def test_a_rank_waits_to_be_admitted_for_as_long_as_the_transfer_of_another_goes_on(store, monkeypatch, caplog, stuck):
    caplog.set_level(logging.WARNING)
    began, gave_up, synchronize = threading.Event(), threading.Event(), participants.synchronize

    def slowly(group, *arguments, **options):
        end, over = time.monotonic() + (1 if stuck else 6), torch.tensor([group.size != 2]).float()
        while not over:
            group.all_reduce(over.fill_(time.monotonic() > end))
            group.progressed()
            began.set()
            time.sleep(0.01)
        assert not stuck or gave_up.wait(30)
        return synchronize(group, *arguments, **options)

    def life(rank):
        late = rank == 2 and began.wait(30)
        own = {"timeout": 2.5 * SECOND} if late else {"stall_timeout": None if stuck else 2.5 * SECOND}
        options = QUICK | {"join_timeout": SECOND} | own
        with coxless.join(fresh_clone(store), rank=rank, world_size=3, min_ranks=2, **options) as crew:
            trainer = trainer_of(crew)
            try:
                for _ in trainer.steps(5):
                    learn(trainer)
            finally:
                gave_up.set()
            return updates(trainer)

    monkeypatch.setattr(participants, "synchronize", slowly)
    *members, late = together([partial(life, rank) for rank in range(3)])
    assert members == [5, 5]
    assert isinstance(late, IterationTimeoutError) if stuck else late == 5
    assert not events(caplog, "loop_stalled")
