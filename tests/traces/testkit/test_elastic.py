"""Faults at the collectives and the named places of an elastic function."""

import os
from collections import Counter
from types import SimpleNamespace

import pytest

from coxless.errors import CollectiveError
from coxless.runtime import fault_injection
from coxless.savepoints.decorator import calls
from coxless_traces.testkit import CrewFailed, collectives, fail_at, fail_every_collective, kill_at
from tests.traces.testkit import elastic_job


def imitated(wanted, folder, monkeypatch, set_up, own, ranks=3):
    """Ranks in lockstep, whose function has `set_up(p)` and then `own(p)` collectives before the vote at position p."""
    monkeypatch.setattr(fault_injection, "watching", [])
    monkeypatch.setattr(calls, "backoff", calls.backoff)  # `prepare` replaces it
    monkeypatch.setenv("WORLD_SIZE", str(ranks))
    for _ in range(ranks):
        collectives.prepare(wanted, folder)

    def tell(event, number, **details):
        failures = 0
        for rank, observer in enumerate(fault_injection.watching):
            monkeypatch.setenv("RANK", str(rank))
            try:
                observer(event, SimpleNamespace(number=number), details)
            except CollectiveError:
                failures += 1
        assert failures <= 1
        return not failures

    position, enters = 0, True
    for number in range(1000):
        names = [f"own{n}" for n in range(own(position))] + ["vote"]
        if enters:
            tell("entered", number, position=position)
            names = [f"set_up{n}" for n in range(set_up(position))] + names
        enters = not all(tell("collective", number, name=name, position=position) for name in names)
        position += not enters
        if position == 8:
            return collectives.failed(folder)
    raise AssertionError("the faults never end")


def test_each_collective_fails_once_and_those_of_the_set_up_at_two_positions_only(tmp_path, monkeypatch):
    failed = imitated(fail_every_collective(), tmp_path, monkeypatch, lambda p: 5, lambda p: p % 3)
    expected = [(p, name) for p in range(8) for name in ["vote", *(f"own{n}" for n in range(p % 3))]]
    expected += [(p, f"set_up{n}") for p in (0, 1) for n in range(5)]
    assert Counter(each[:2] for each in failed) == Counter(expected)
    assert {each.rank for each in failed if each.name == "vote"} == {0, 1, 2}


def test_no_collective_is_missed_when_the_set_up_changes_its_length(tmp_path, monkeypatch):
    failed = imitated(fail_every_collective(), tmp_path, monkeypatch, lambda p: (7 * p) % 5, lambda p: 3)
    assert {each[:2] for each in failed} >= {(p, name) for p in range(8) for name in ("own0", "own1", "own2", "vote")}


def test_only_the_wanted_rank_fails_at_the_wanted_positions(tmp_path, monkeypatch):
    failed = imitated(fail_every_collective(positions={3, 5}, rank=2), tmp_path, monkeypatch, lambda p: 1, lambda p: 1)
    assert failed == ((3, "vote", 2), (3, "set_up0", 2), (3, "own0", 2), (5, "vote", 2), (5, "own0", 2))


@pytest.mark.parametrize(("point", "after"), [("collective#3", 3), ("collective.vote#2", 4)])
def test_the_variable_names_the_nth_collective(point, after, monkeypatch):
    seen, struck = [], []
    monkeypatch.setattr(os, "kill", lambda pid, number: struck.append(len(seen)))
    (observer,) = fault_injection.observers_of_training({"COXLESS_FAULT": point})
    for name in ["allreduce", "vote"] * 4:
        seen.append(name)
        observer("applied", SimpleNamespace(number=3), None)
        observer("collective", None, {"name": name, "position": 0})
    assert struck == [after]


def test_a_collective_that_one_fault_fails_counts_for_the_later_ones(monkeypatch):
    def fail():
        raise CollectiveError

    monkeypatch.setattr(fault_injection, "planned", [(f"collective#{n}", fail) for n in (2, 3, 6)])
    (observer,), failed = fault_injection.observers_of_training({}), []
    for number in range(1, 10):
        try:
            observer("collective", None, {"name": "vote", "position": 0})
        except CollectiveError:
            failed.append(number)
    assert failed == [2, 3, 6]


@pytest.mark.parametrize(
    ("faults", "told"),
    [
        ([kill_at("collective#0")], "counted from 1"),
        ([fail_at("arrive@3")], "only a collective can fail"),
        ([fail_every_collective(rank=2)], "the ranks are 0 to 1"),
        ([fail_every_collective()] * 2, "given twice"),
    ],
)
def test_a_fault_that_cannot_strike_is_refused(crew, faults, told):
    with pytest.raises(ValueError, match=told):
        crew(2, elastic_job.train, *faults)


@pytest.mark.slow
@pytest.mark.processes
def test_torchrun_gives_a_process_group_and_nothing_of_coxless(torchrun, tmp_path):
    assert torchrun(2, elastic_job.surroundings, cwd=tmp_path).results == ((3, [], str(tmp_path)),) * 2


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.processes
def test_each_replica_is_a_machine_with_a_store_of_its_own(crew):
    ranks, local_ranks, stores = zip(*crew(4, elastic_job.place, replica_size=2).results, strict=True)
    assert (ranks, local_ranks) == (tuple("0123"), tuple("0101"))
    assert stores[0] == stores[1] != stores[2] == stores[3]
    with pytest.raises(ValueError, match="divides the 3 ranks"):
        crew(3, elastic_job.place, replica_size=2)


@pytest.mark.slow
@pytest.mark.processes
def test_a_job_without_an_elastic_function_does_not_pass_for_tested(crew):
    with pytest.raises(CrewFailed, match="no elastic function came to a collective"):
        crew(1, os.getpid, fail_every_collective())


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.processes
def test_failures_and_kills_in_one_job_leave_the_bits_of_the_unmodified_script(crew, torchrun):
    kills = kill_at("place.stepped@1", rank=0), kill_at("place.stepped@3", rank=0), kill_at("collective#9", rank=2)
    ended = crew(3, elastic_job.train, fail_every_collective(positions={2, 3}), fail_at("collective#2", 1), *kills)
    assert ended.results == tuple(zip(torchrun(3, elastic_job.script).results, "201", strict=True))
    assert {each.name for each in ended.failed if each.position == 3} >= {"allreduce", "barrier", "vote"}


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.long
def test_collectives_are_points_of_the_differential_test(differential):
    weights = elastic_job.weights
    assert {run.split(":")[1].split("#")[0] for run in differential(2, weights, kinds=["fail"], points=5).tried} >= {
        "collective.allreduce",
        "collective.vote",
    }
    points = ["rank0:collective.vote#3", "rank1:collective#9", "rank0:entered@1"]
    assert len(differential(3, weights, points=points).tried) == 3


@pytest.mark.slow
@pytest.mark.processes
@pytest.mark.long
def test_a_preloaded_module_is_there_only_for_the_crews_that_ask_for_it(crew):
    assert crew(1, elastic_job.has_imported, preload=["tabnanny"]).results == (True,)
    assert crew(1, elastic_job.has_imported).results == (False,)
