"""A recovery is reported for a failure, and for nothing that an undisturbed job does."""

import json
import logging

import pytest
import torch

from coxless.training import DataParallel
from tests.impl.crews import crew_of, in_threads
from tests.impl.training.joining import COMES_AT, learn, with_a_joiner
from tests.impl.training.ranks import break_connection, build

pytestmark = [pytest.mark.usefixtures("loopback"), pytest.mark.slow]


def recoveries(caplog):
    return [told for told in caplog.messages if told.startswith("recovered within")]


@pytest.mark.parametrize("stops_at", [None, 2], ids=["to the end", "with a break"])
def test_an_undisturbed_job_reports_no_recovery_and_no_failure(address, caplog, tmp_path, monkeypatch, stops_at):
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path))
    caplog.set_level(logging.INFO, "coxless")

    def rank(number):
        with crew_of(address, number, 2) as crew:
            trainer = DataParallel(crew, *build(number))
            for total in (4, 6):
                for step in trainer.steps(total):
                    learn(trainer, step, number)
                    if total == 4 and step.position == stops_at:
                        break
                assert trainer.evaluate(torch.sum, torch.arange(5), batch_size=2) == 10
            trainer.once(print)
        return trainer.position

    assert in_threads(2, rank) == [6, 6]
    assert recoveries(caplog) == []
    assert [told for told in caplog.messages if "failed" in told or ("does not count" in told and not stops_at)] == []
    lines = [json.loads(line) for path in tmp_path.glob("training*") for line in path.read_text().splitlines()]
    assert [line["t"] for line in lines if line["t"] in ("averaged", "failed")] == ["averaged"] * 12


def test_each_rank_reports_one_recovery_for_a_step_that_has_failed_on_one(address, caplog):
    caplog.set_level(logging.INFO, "coxless")

    def rank(number):
        fails = [2] if number else []
        with crew_of(address, number, 2) as crew:
            trainer = DataParallel(crew, *build(number))
            trainer.local("fails")
            for step in trainer.steps(4):
                learn(trainer, step, number)
                step.average()
                if step.position in fails:
                    fails.clear()
                    break_connection(trainer)
                    assert trainer.all_reduce(torch.ones(1)) is None

    in_threads(2, rank)
    assert len(recoveries(caplog)) == 2


def test_each_rank_but_the_source_logs_whose_state_it_got(store, caplog):
    caplog.set_level(logging.INFO, "coxless")
    with_a_joiner(store, build)
    got = [told for told in caplog.messages if told.startswith("got the state")]
    assert got == [f"got the state of position {position} from rank 0" for position in (0, COMES_AT)]
