"""When a wait in a collective asks the store, and when it is logged."""

import logging
import time
from types import SimpleNamespace

import pytest

from coxless import Crew
from coxless.protocol.values import Member
from coxless.runtime.peers.deaths import DeathWatch
from coxless.training.health.waits import Waits, first_poll_after
from tests.impl.training.health.test_sick_ranks import learn, run, trainer_of, updates
from tests.impl.virtual import Clock


@pytest.mark.parametrize(
    ("usual", "question", "seconds"),
    [(0.0, 0.0005, 0.002), (0.4, 0.0005, 0.4), (0.0, 0.375, 1.5), (0.0, 3.0, 2.0), (100.0, 0.0, 30.0)],
    ids=["at once on a quick network", "not in a usual wait", "later on a slow one", "a store that hangs", "at last"],
)
def test_the_first_question_of_a_wait_comes(usual, question, seconds):
    assert first_poll_after(usual, question, 30.0) == seconds


def waits_of_rank_1(must_end=bool):
    iteration = SimpleNamespace(number=7, index=1, participants=[Member(rank, 1, "a") for rank in (0, 1, 4)])
    return Waits(SimpleNamespace(iteration=iteration), lambda: None, must_end)


def test_a_process_that_has_to_end_asks_also_in_a_usual_wait():
    assert [waits_of_rank_1(must_end).is_calm(0.1, 0.5) for must_end in (bool, lambda: True)] == [True, False]


def test_each_unusually_long_wait_is_one_warning_that_names_the_peers(caplog):
    waits = waits_of_rank_1()
    for length, usual in ((29, 0), (100, 0), (31, 0), (100, 200)):
        for waited in range(length + 1):
            waits.is_calm(waited, usual)
    told = "rank 1 has waited for 30 s in a collective of iteration 7 with ranks 0, 4"
    assert [(each.levelno, each.message.partition(". ")[0]) for each in caplog.records] == [(logging.WARNING, told)] * 2


@pytest.mark.slow
@pytest.mark.usefixtures("loopback")
@pytest.mark.parametrize("misses_a_peer", [False, True])
def test_a_usual_wait_reads_the_store_only_if_a_peer_seems_gone(monkeypatch, misses_a_peer):
    asked, trouble = set(), Crew.trouble
    monkeypatch.setattr(Crew, "trouble", lambda crew: asked.add((crew.rank, crew.iteration.number)) or trouble(crew))
    monkeypatch.setattr(DeathWatch, "misses_a_peer", misses_a_peer)

    def script(crew):
        trainer = trainer_of(crew)
        for step in trainer.steps(5):
            if crew.rank == 1:
                time.sleep(0.1 if step.position == 4 else 0.5)  # the last wait is a usual one also on a busy machine
            learn(trainer)
            last = crew.iteration.number
        return updates(trainer), (0, last) in asked

    assert run(script, ranks=2)[0] == (5, misses_a_peer)


def test_the_first_question_waits_for_four_times_as_long_as_the_quickest_recent_one_took(monkeypatch):
    clock, durations = Clock().installed(monkeypatch, "training.health.waits"), iter([0.5, 0.125])
    waits = Waits(SimpleNamespace(), lambda: clock.sleep(next(durations)), bool)
    waits.trouble()
    waits.trouble()
    assert [waits.is_calm(waited, 0.0) for waited in (0.49, 0.5)] == [True, False]
