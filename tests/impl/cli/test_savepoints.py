"""The status, the metrics and the events of a job with savepoints."""

import json
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

import jsonschema
import pytest

from coxless.cli.crew_status import command
from coxless.cli.crew_status.diagnosis import report_on
from coxless.cli.crew_status.look import SAVEPOINTS, Look
from coxless.cli.crew_status.observation import observe
from coxless.cli.crew_status.report import Report
from coxless.launcher.placement.nodes import Launcher
from coxless.metrics.catalogue import Key
from coxless.metrics.counts import COUNTS
from coxless.protocol.values import LEFT, LONGEST_PUBLISHED
from coxless.savepoints.faults import Fault
from coxless.savepoints.launcher.drivers.history import History, Taken
from tests.impl.cli.savepoint_job import Job, savepoint_job
from tests.impl.cli.test_diagnosis import MEMBERS, look, note, screen

SCHEMAS = Path(__file__).parents[3] / "docs" / "reference" / "schemas"
FAULT = {"rank": 1, "reason": "was ended", "position": 8, "savepoint": 5, "age": 0.25, "seconds": 4.5, "repeated": 3}
HEALTHY = {
    **{"member": "0.1-ab", "ended": False, "positions": [900, 901], "rate": 4.0, "still": 0.1, "restarting": None},
    **{"latest": {"position": 5, "age": 224.0, "size": 3 << 20}, "committed": 1, "refusal": None, "pause": 2.0},
    **{"every": None, "interval": 300.0, "in_files": True, "checkpoint": 5, "failures": 1, "faults": [FAULT]},
}


@pytest.fixture(autouse=True)
def _from_zero() -> Iterator[None]:
    COUNTS.begin()
    yield
    COUNTS.begin()


def launcher(beat: int | str = 1, text: str | None = None, **changed: Any) -> Look:
    """A crew whose only member has published these figures."""
    told = {SAVEPOINTS: text or json.dumps(HEALTHY | changed)}
    notes = {0: note(0, world_size=1, heartbeat_interval=1.0)}
    return look(2, beats={0: beat, 1: None, 2: None}, members=MEMBERS[:1], notes=notes, told=told)


def report(first: Look, later: Look | None = None) -> Report:
    """After two looks, a minute apart, in which the crew has made no iteration."""
    return report_on(observe(observe(None, first, 0.0), later or first, 60.0), "store")


def alive(**changed: Any) -> Report:
    return report(launcher(**changed), launcher(2, **changed))


def fits(name: str, value: object) -> None:
    jsonschema.validate(json.loads(json.dumps(value)), json.loads((SCHEMAS / f"{name}.schema.json").read_text()))


def test_a_job_with_rare_savepoints_is_running_and_no_crew_of_one_rank() -> None:
    assert [line.rstrip() for line in screen(alive()).splitlines()] == [
        "run job on store",
        "step 901 · 4 per second · 2 ranks",
        "steps by rank: 900, 901",
        "savepoint of step 5, 4 min old · 3.0 MiB · in files · checkpoint of step 5",
        "savepoints: 1 committed · every 5 min · each pauses for 2.0 s",
        "running: the ranks are at step 901",
        "",
        "step   savepoint  pause  repeated  fault",
        "   8  250 ms old  4.5 s         3  rank 1 was ended",
    ]
    fits("status", asdict(alive()))


def active(**told: Any) -> Report:
    text = json.dumps({"member": "0.1-ab", "transfers": [], "unwritten": ""} | told)
    return report(launcher(), launcher(2)._replace(activities={0: text}))


@pytest.mark.parametrize(("blocks", "state"), [(True, "waiting"), (False, "running")])
def test_a_long_transfer_is_shown_once_and_is_the_reason_if_the_job_waits_for_it(blocks: bool, state: str) -> None:
    told = active(transfers=[{"text": "fetches [bold]it", "blocks": blocks}])
    assert (told.state, screen(told).count("fetches [bold]it")) == (state, 1)
    fits("status", asdict(told))


def test_a_failing_checkpoint_is_a_cause_unless_a_former_launcher_has_left_it() -> None:
    assert "ckpt: No space" in screen(active(unwritten="ckpt: No space"))
    assert active(unwritten="ckpt: No space", member="0.0-aa").causes == active(unwritten=7).causes == ()


@pytest.mark.parametrize(
    ("changed", "state", "summary"),
    [
        ({"still": 2.5}, "waiting", "no rank has made a step for 2 s"),
        ({"still": 25.0, "rate": 0.1}, "running", "the ranks are at step 901"),
        ({"still": 35.0, "rate": 0.1}, "waiting", "no rank has made a step for 35 s"),
        ({"still": 25.0, "rate": None}, "running", "the ranks are at step 901"),
        ({"restarting": 3.0}, "waiting", "all ranks restart from step 5, 3 s after rank 1 was ended"),
        ({"ended": True, "still": 99.0}, "ended", "the job has ended with a savepoint of step 5"),
        ({"ended": True, "restarting": 1.0}, "ended", "the job has ended after a fault, with a savepoint of step 5"),
    ],
)
def test_the_state_follows_the_steps(changed: dict[str, Any], state: str, summary: str) -> None:
    assert (alive(**changed).state, alive(**changed).summary) == (state, summary)


@pytest.mark.parametrize(("beat", "words"), [(1, "is gone, frozen or cut off"), (LEFT, "has left the store")])
def test_the_figures_of_a_launcher_without_heartbeats_are_called_old(beat: int | str, words: str) -> None:
    told = report(launcher(beat))
    assert (told.state, told.rate) == ("waiting", None)
    assert told.summary.startswith(f"the launcher (node1:100) {words}")


def test_the_figures_are_shown_while_a_restarted_store_lacks_the_register() -> None:
    first, later = (launcher(beat)._replace(record=None, members=()) for beat in (1, 2))
    assert (report(first, later).state, report(first, later).position) == ("running", 901)


def machines(silent: int | None = None, **changed: Any) -> Report:
    """Three machines of four, a spare that lives, and a dead one."""
    figures = HEALTHY | {"machines": ["h0", "h1", "h2"], "world_size": 6, "full_size": 8} | changed
    same = {
        "notes": {rank: note(rank, host=f"h{rank}") for rank in range(3)},
        "told": {SAVEPOINTS: json.dumps(figures)},
    }
    spare, dead = Launcher(4, 2, "a", 1, "h4"), Launcher(4, 2, "b", 1, "h5")
    beats = {rank: 2 for rank in range(3) if rank != silent}
    return report(look(spares=(spare, dead), **same), look(beats=beats, spares=(spare._replace(beat=2), dead), **same))


def test_a_job_on_several_machines_shows_them_and_its_live_spares() -> None:
    lines = screen(machines()).splitlines()
    assert lines[1:3] == ["step 901 · 4 per second · 6 of 8 ranks", "machines of the last start: h0, h1, h2"]
    assert lines[5:7] == ["spares: h4", "running: the ranks are at step 901"]
    fits("status", asdict(machines()))


def test_a_job_on_several_machines_says_what_it_waits_for() -> None:
    assert [(each.state, each.summary) for each in (machines(0), machines(2), machines(waiting="one is missing"))] == [
        ("waiting", "no launcher answers on h0, so these figures are old"),
        ("waiting", "no launcher answers on h2"),
        ("waiting", "one is missing"),
    ]


def test_one_heartbeat_settles_the_answer() -> None:
    first = observe(None, launcher(), 0.0)
    for seen, settled in (first, False), (observe(first, launcher(2), 0.5), True):
        assert command._is_settled(seen, report_on(seen, "store")) == settled


@pytest.mark.parametrize(
    "changed",
    [
        *({"text": text} for text in ("nonsense", "[]", "{}", "[" * 50_000)),
        *({"positions": wrong} for wrong in ([], [True], ["1"], [-1], [10**400], 3)),
        *({"rate": wrong} for wrong in (float("nan"), float("inf"), 5e-324)),
        {"faults": [None]},
        {"latest": {"position": 1}},
        {"member": "0.7-cd"},  # of an earlier job with this name
    ],
    ids=lambda changed: str(changed)[:30],
)
def test_figures_that_this_launcher_cannot_have_written_are_ignored(changed: dict[str, Any]) -> None:
    assert alive(**changed).savepoints is None


def test_the_text_of_an_error_stays_text() -> None:
    text = "[red]größe\x1b[2J"
    shown = screen(alive(faults=[FAULT | {"reason": text}], refusal=text, restarting=1.0))
    assert (shown.count(r"[red]größe\x1b[2J"), "\x1b" in shown) == (3, False)


def test_the_longest_errors_fit_into_the_store() -> None:
    history = History(lambda *_, **__: None)
    for _ in range(30):
        history.fault(Fault(0, "\N{FIRE}" * 1000, None), 1, 0.0)
    history.failed(1, "\N{FIRE}" * 1000)
    assert len(json.dumps(history.sample([10**9] * 512, None))) < LONGEST_PUBLISHED - 200


def test_repeated_steps_count_as_iterations_and_those_of_a_checkpoint_do_not() -> None:
    history = History(lambda *_, **__: None)
    history.latest = Taken(100, 0.0, 1)
    history.sample([100], None)
    history.running(100)
    history.sample([108], None)
    history.fault(Fault(0, "was ended", None), 108, 0.0)
    assert history.sample([0], None)["positions"] == [108], "the page of the next start is empty"
    history.running(100)
    history.sample([103], None)
    totals, states = COUNTS.copy()
    assert (totals[Key("coxless_iterations", 0)], states[Key("coxless_iteration", 0)]) == (8 + 3, 103)


@pytest.fixture
def job(tmp_path_factory: pytest.TempPathFactory, quick_processes: None) -> Job:
    pytest.importorskip("prometheus_client", reason="prometheus-client is not installed")
    return savepoint_job(tmp_path_factory.getbasetemp())


@pytest.mark.processes
class TestARealJob:
    """Its figures agree with the steps and times that its script has printed."""

    def test_events(self, job: Job) -> None:
        for event in job.events:
            fits("events", event)
        (failed,), (resumed,) = (
            [each for each in job.events if each["event"] == name] for name in ("rank_failed", "savepoint_resumed")
        )
        assert [step.number for step in job.steps] == [*range(1, 9), *range(6, 14)]
        assert (failed["rank"], failed["position"], failed["savepoint"], resumed["repeated"]) == (1, 8, 5, job.repeated)
        assert job.is_age_at_the_fault(failed["age"]) and job.is_pause(resumed["seconds"])

    def test_status(self, job: Job) -> None:
        fits("status", asdict(job.status))
        told = job.status.savepoints
        assert told is not None and told.latest is not None
        assert (job.status.position, job.status.world_size, told.latest.position, told.every) == (12, 2, 10, 5)
        assert 0 < told.latest.age <= job.seen[1] - job.steps[12].began
        (fault,) = told.faults
        assert (fault.rank, fault.reason, fault.repeated) == (1, "was ended by SIGKILL", job.repeated)
        assert job.is_age_at_the_fault(fault.age or 0) and job.is_pause(fault.seconds or 0)
        assert job.status.observed < command.MOST

    def test_metrics(self, job: Job) -> None:
        found = {line.split()[0]: float(line.split()[1]) for line in job.metrics.splitlines() if line[0] != "#"}
        assert found["coxless_repeated_steps_total"] == job.repeated
        assert job.is_pause(found["coxless_fault_pause_seconds_sum"])
        age = found["coxless_savepoint_age_seconds"]
        assert job.seen[0] - job.steps[13].began <= age <= job.seen[1] - job.steps[12].began
        assert (
            found['coxless_savepoints_total{result="committed"}'] == found["coxless_savepoint_pause_seconds_count"] == 2
        )
        for rank in 0, 1:
            assert found[f'coxless_iteration{{rank="{rank}"}}'] == 12
            assert 12 - 5 <= found[f'coxless_iterations_total{{rank="{rank}"}}'] <= 12 + job.repeated
            assert found[f'coxless_faults_total{{rank="{rank}"}}'] == rank
            assert found[f'coxless_updates_total{{rank="{rank}",result="committed"}}'] == 0, "those of the launcher"
