"""The ranks of a replica agree on each failure, on SIGTERM and on their weights."""

import operator
import time
from itertools import product
from threading import Event
from unittest.mock import Mock

import pytest
import torch

from coxless.errors import (
    CollectiveError,
    DivergedError,
    IterationTimeoutError,
    StateMismatchError,
    StoreUnreachableError,
)
from coxless.training import Step
from coxless.training.driver.replica import place_of
from coxless.training.reports import Names, OwnReport, Reported, totals_of
from coxless.training.restart.termination import Terminated
from coxless.training.sharded import health
from coxless.training.sharded.health import ReplicaHealth
from coxless.training.sharded.replica_step import ReplicaStep, reported_of
from coxless_model.hosts import APPLY, FAILED, SKIP, Host, Rank, steps
from tests.impl.training.sharded.threads import on_siblings
from tests.project.tiers.polling import until

GRID = ((0, 2), (1, 3), (0, 2), (1, 3))
"""FSDP over two ranks, each of which has a tensor-parallel peer."""


def test_the_ranks_make_of_their_averages_what_the_model_does():
    cases = list(product((APPLY, SKIP, FAILED), repeat=2))

    def agreed(siblings, own):
        try:
            with siblings.together("an average") as agree:
                if own == FAILED:
                    raise CollectiveError("a peer is gone")
                return APPLY if agree(own == APPLY) else SKIP
        except CollectiveError:
            return FAILED

    def modelled(case):
        host = Host(tuple(Rank("averaged", new=False, update=each) for each in case), sharded=True)
        (after,) = (step.after for step in steps(host) if step.name == "agree")
        return tuple(rank.update for rank in after.ranks)

    seen = on_siblings(lambda siblings, _: [agreed(siblings, case[siblings.index]) for case in cases])
    assert list(zip(*seen, strict=True)) == list(map(modelled, cases))


def test_a_collective_that_fails_in_one_shard_fails_in_all_and_names_it():
    def main(siblings, _):
        with siblings.together("a transfer"):
            if siblings.index:
                raise CollectiveError("a peer is gone")

    errors = on_siblings(main)
    assert [(type(each), str(each)) for each in errors] == [
        (CollectiveError, "in shard 1: a peer is gone"),
        (CollectiveError, "a peer is gone"),
    ]


def test_all_get_the_answer_or_the_failure_of_the_first_rank_however_long():
    def fail():
        raise CollectiveError("the store is away")

    def main(siblings, _):
        answer = siblings.decide("a read", lambda: str(siblings.index) * 2000)
        with pytest.raises(CollectiveError, match="the store is away"):
            siblings.decide("a read", fail)
        return answer

    assert on_siblings(main) == ["0" * 2000] * 2


def test_ranks_at_different_places_all_get_an_error():
    errors = on_siblings(lambda siblings, _: siblings.gather(("a sum", "evaluate()")[siblings.index]))
    assert all(isinstance(each, StateMismatchError) and "a sum" in str(each) for each in errors)


def test_a_rank_that_leaves_tells_the_others_why():
    left, told = on_siblings(lambda own, _: own.gather("a sum") if own.index else own.leave(OSError("a bad sample")))
    assert left is True and isinstance(told, StateMismatchError) and "a bad sample" in str(told)


def test_an_error_of_coxless_that_ends_one_rank_is_raised_on_the_others():
    _, told = on_siblings(lambda own, _: own.leave(DivergedError("a bit")) if own.index == 0 else own.gather("a sum"))
    assert type(told) is DivergedError and "a bit" in str(told)


def test_ranks_that_leave_with_different_errors_all_save_as_after_that_of_the_first():
    def main(siblings, _):
        own = (StoreUnreachableError("no store"), IterationTimeoutError("no leader"))[siblings.index]
        return siblings.leave(own), type(siblings.common_error(own))

    assert on_siblings(main) == [(True, StoreUnreachableError)] * 2


@pytest.mark.parametrize("leader", ["is in quarantine", "repeats its vote", "gives up"])
def test_a_rank_outlasts_the_timeout_of_its_vote_only_while_the_leader_delays_it(leader, monkeypatch):
    monkeypatch.setattr(health, "_SKEW", 0)
    timeout, follower_is_done = IterationTimeoutError("nobody has come"), Event()

    def cast(vote):
        if leader == "repeats its vote":
            vote()
        return vote()

    def main(siblings, lane):
        def follows():
            until(lambda: leader == "gives up" or lane.local.published(health._DELAYED), "the leader says so")
            return outcomes()

        outcomes, own = Mock(side_effect=[timeout, "decided"]), ReplicaHealth(lane, None)
        if siblings.index == 0:
            waits = iter([0, 20] if leader == "repeats its vote" else [20])
            return own.advance(
                cast, lambda: follower_is_done.wait(next(waits)), has_failed=leader == "is in quarantine"
            )
        try:
            return own.advance(operator.call, follows, has_failed=False)
        finally:
            follower_is_done.set()

    assert on_siblings(main) == [True, timeout if leader == "gives up" else "decided"]


def test_sigterm_counts_on_no_rank_until_they_have_met_and_then_on_all():
    def main(siblings, _):
        termination = siblings.termination
        termination._asked = time.monotonic() if siblings.index else None
        with termination:
            before = termination.is_due
        siblings.gather("the end of a step")
        with pytest.raises(Terminated), termination:
            pass
        return before, termination.is_due

    assert on_siblings(main) == [(False, True)] * 2


def test_a_rank_ends_when_the_connection_of_a_sibling_closes(ends):
    def main(siblings, lane):
        if siblings.index:
            siblings._leaving.set()
            lane.local._deaths.close()
        until(lambda: ends, "a rank ends", seconds=5)
        siblings._leaving.set()

    assert on_siblings(main) == [None, None]
    assert set(ends) == {"another rank of this replica is gone"}


def test_ranks_that_share_their_rows_count_once_in_a_sum():
    def main(siblings, _):
        siblings.add_up(total := torch.tensor([10.0**siblings.index]))
        return total.item(), place_of(siblings, 1, 3, True)

    assert on_siblings(main, GRID) == [(101, (2, 6, True)), (101, (2, 6, False)), *[(101, (3, 6, False))] * 2]


def test_the_weights_metrics_and_reports_of_a_replica_are_those_of_all_its_samples():
    def main(siblings, _):
        step, report = Step(7, None), OwnReport()
        step.weigh((3, 1)[siblings.part], 8)
        step.metric = loss = (2.0, 6.0)[siblings.part]
        report.add({"loss": loss, "rows": step.weight}, 1.0)
        replica = ReplicaStep(step, siblings)
        factor, row = replica.factor(), replica.combine(report.row())
        reported = Reported(reported_of(totals_of([row], [replica.weight])), Names())
        return factor, replica.weight, replica.whole(), replica.metric, reported.mean("loss"), reported.sum("rows")

    assert on_siblings(main, GRID) == [(factor, 4, 8, 3, 3, 4) for factor in (1.5, 1.5, 0.5, 0.5)]


@pytest.mark.parametrize("weights", [(3, 1), (0, 1), (0, 0)])
def test_the_reports_of_two_replicas_add_up_as_those_of_their_four_ranks(weights):
    given = [{"late": False, "rare": 2.0}, {"late": False}], [{"late": False, "rare": 7.0}, {"rare": 1.0, "stop": True}]

    def row_of(numbers):
        (report := OwnReport()).add(numbers, 1.0)
        return report.row()

    def main(siblings, _):
        (step := Step(0, None)).weigh(weights[siblings.index], 8)
        return [ReplicaStep(step, siblings).combine(row_of(each[siblings.index])) for each in given]

    flat = totals_of([row_of(numbers) for each in given for numbers in each], weights * 2)
    for rows in on_siblings(main):
        totals = reported_of(totals_of(rows, [sum(weights)] * 2))
        assert totals == {key: pytest.approx(each, nan_ok=True) for key, each in flat.items()}


def test_values_that_cancel_out_still_count_for_any_with_and_without_shards():
    report = OwnReport()
    for value in (1, -1):
        report.add({"moved": value, "still": 0}, 0.5)

    def main(siblings, _):
        (step := Step(0, None)).weigh(1, 2)
        return reported_of(totals_of([ReplicaStep(step, siblings).combine(report.row())], [2.0]))

    for totals in (totals_of([report.row()], [1.0]), *on_siblings(main)):
        reported = Reported(totals, Names())
        assert (reported.sum("moved"), reported.any("moved"), reported.any("still")) == (0, True, False)


@pytest.mark.parametrize(("later", "is_refused"), [((2, 2), True), ((0, 1), True), ((0, 0), False)])
def test_after_a_backward_pass_the_weights_can_only_all_become_zero(later, is_refused):
    def main(siblings, _):
        replica = ReplicaStep(step := Step(0, None), siblings)
        step.weigh(1, 2)
        replica.factor()
        step.weight = later[siblings.index]
        replica.combine([])
        return replica.weight

    for each in on_siblings(main):
        assert "before the first backward pass" in str(each) if is_refused else each == 0
