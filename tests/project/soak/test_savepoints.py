"""The checks of the soak of savepoints pass a good history, each refuses one with its violation, and a run passes."""

import itertools

import pytest
from bench.soak import orders
from bench.soak.savepoints.checks import RANKS, STALL, violations
from bench.soak.savepoints.run import SavepointSoak

STEPS = 9


def history(*, began=(5,) * RANKS, committed=5, repeated=2, ended_by=None, saved=None, late=0, kept=0, pause=1):
    """Lines and events of a job that ends after 7 steps, by a kill or with its launcher, and then resumes.

    So many ranks are `late`, and finish in the first start. So many have `kept` their process.
    """
    clock, lines, events = itertools.count(0, pause), [], []

    def add(log, event, **details):
        now = next(clock)
        log.append({"t": now, "time": now, "event": event, **details})

    def start(pids, firsts, end):
        entered = next(clock)
        if ended_by and end == STEPS:
            add(events, "checkpoint_loaded", position=began[0])
        for rank, pid in enumerate(pids):
            add(lines, "tracked", rank=rank, pid=pid, start=entered)
            for step in range(firsts[rank], end):
                add(lines, "step", rank=rank, pid=pid, start=entered, step=step, digest=step)
                add(lines, "stepped", rank=rank, pid=pid, start=entered, steps=step + 1)
        return [{"pid": pid, "start": entered} for pid in pids]

    first = start(range(RANKS), (0,) * RANKS, 7)
    add(events, "savepoint_committed", position=committed)
    if saved:
        add(events, "checkpoint_saved", position=saved)
    add(events, "launcher_ended" if ended_by else "rank_failed", by=ended_by)
    second = start([rank + 10 * (rank >= kept) for rank in range(RANKS)], began, STEPS)
    if repeated is not None and not ended_by:
        add(events, "savepoint_resumed", position=began[0], repeated=repeated)
    for rank in range(RANKS):
        add(lines, "finished", rank=rank, step=-1, digest=-1, **(first if rank < late else second)[rank])
    return lines, events


def broken(lines, events):
    return list(violations(lines, history()[0], events))


@pytest.mark.parametrize(
    "job",
    [{}, {"repeated": 1}, {"ended_by": "term job"}, {"ended_by": "kill job", "saved": 3, "began": (3,) * RANKS}],
    ids=["a kill", "the last step was not counted yet", "SIGTERM of the launcher", "SIGKILL of the launcher"],
)
def test_a_good_history_has_no_violation(job):
    assert broken(*history(**job)) == []


@pytest.mark.parametrize(
    ("job", "checks"),
    [
        ({"began": (5, 5, 4)}, ["all ranks resume one step", "it is the last committed"]),
        ({"committed": 6}, ["it is the last committed"]),
        ({"committed": 4}, ["it is the last committed"]),
        ({"ended_by": "term job", "saved": 3, "began": (3,) * RANKS}, ["no checkpoint is lost"]),
        ({"ended_by": "kill job", "saved": 5, "began": (3,) * RANKS}, ["no checkpoint is lost"]),
        ({"repeated": 0}, ["the repeated steps are told"]),
        ({"repeated": 3}, ["the repeated steps are told"]),
        ({"repeated": None}, ["the repeated steps are told"]),
        ({"kept": 1}, ["each start has new processes"]),
        ({"late": 1}, ["one start finishes"]),
        ({"pause": STALL}, ["progress"]),
    ],
)
def test_each_check_can_fail(job, checks):
    assert broken(*history(**job)) == checks


def test_another_bit_after_a_resume_is_a_violation():
    lines, events = history()
    assert broken([*lines[:-1], lines[-1] | {"digest": "another"}], events) == ["as the unmodified script"]


def test_an_alarm_of_the_check_of_resumes_is_a_violation():
    lines, events = history()
    assert broken(lines, [*events, events[-1] | {"event": "resume_differs", "reason": "a batch"}]) == ["no false alarm"]


def test_a_step_that_never_came_is_a_violation():
    lines, events = history()
    assert broken([line for line in lines if line.get("step") != 3], events) == ["as the unmodified script"]


def test_an_order_is_obeyed_once(tmp_path):
    told = []
    orders.give(tmp_path / "order", "error", 0.0)
    with pytest.raises(orders.InjectedError):
        orders.obey(tmp_path / "order", lambda *what: told.append(what))
    orders.obey(tmp_path / "order", lambda *what: told.append(what))
    assert told == [("error", 0.0)]


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_kills_in_a_write_in_a_resume_and_at_the_end_break_no_promise(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONFAULTHANDLER", "1")  # the soak sets it, and a fork cannot have other PYTHON variables
    rows, wrong = SavepointSoak(0, 7, tmp_path, ("kill@writing", "kill@track"), standby=False).run()
    assert wrong == {}
    assert int(rows["SIGKILL of a rank"].split()[0]) >= 3
