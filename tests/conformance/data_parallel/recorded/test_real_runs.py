"""No real run is rejected, and its updates are counted."""

import copy
import json
import math
import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path

import pytest
import torch

from coxless.training import DataParallel
from coxless.training.machine import text
from coxless_traces.recordings.files import read_folder
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup
from tests.conformance.data_parallel.recorded.jobs import TOTAL, check, learn, record, trainer_of, troubled
from tests.impl.training.ranks import Killed

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[4]


def entries(files):
    return [each for file in files for _, line in file.lines if line["t"] == "events" for each in line["events"]]


def plain(crew, life):
    trainer = trainer_of(crew)
    for _ in trainer.steps(TOTAL):
        learn(trainer)


def test_a_failed_attempt_and_a_death_leave_each_update_once_in_lines_that_fit_the_schema(tmp_path):
    jsonschema = pytest.importorskip("jsonschema", reason="jsonschema is not installed")
    files, results = record(tmp_path, troubled)
    assert results == [TOTAL] * 2
    assert check(files) == (TOTAL, 0, (), ())
    schema = json.loads((ROOT / "docs/reference/schemas/recording.schema.json").read_text(encoding="utf-8"))
    for _, line in [file for file in files if file.kind == "training"][-1].lines:
        jsonschema.Draft202012Validator(schema).validate(line)


def test_an_update_takes_one_line_of_events(tmp_path):
    files, _ = record(tmp_path, plain, ranks=3)
    for file in (file for file in files if file.kind == "training"):
        kinds = [line["t"] for _, line in file.lines]
        assert kinds[kinds.index("averaged") :][: 2 * TOTAL] == ["averaged", "events"] * TOTAL
    assert "Decided 3 0-2 0-2 0-2 1 0 1 APPLY" in entries(files)


def test_without_a_recording_the_optimizer_gets_no_hook_and_no_event_is_kept(tmp_path):
    def script(crew, life):
        del os.environ["COXLESS_TRACE"]  # `monkeypatch` would put it back after `record` has removed it
        trainer = trainer_of(crew)
        for _ in trainer.steps(1):
            learn(trainer)
        return trainer._driver.recorded_events, len(trainer.optimizer._optimizer_step_post_hooks)

    assert record(tmp_path, script, ranks=1)[1] == [(None, 0)]


@pytest.mark.parametrize("checkpoint", [False, True])
def test_the_updates_that_were_lost_with_the_last_holder_count_as_repeated(tmp_path, checkpoint):
    saved, made = {}, []

    def script(crew, life):
        trainer = trainer_of(crew, start_over=True)
        if life and checkpoint:
            trainer.load_state_dict(saved)
        for step in trainer.steps(TOTAL):
            if (life, step.position) == (0, 3):
                saved.update(trainer.state_dict())
            if (life, step.position) == (0, 5):
                raise Killed
            learn(trainer)
            made.append(step.position)

    repeated = 2 if checkpoint else 5
    assert check(record(tmp_path, script, ranks=1)[0]) == (TOTAL + repeated, repeated, (), ())
    assert len(made) == TOTAL + repeated


def test_a_script_may_go_back_to_a_state_and_use_its_optimizer_outside_of_loops(tmp_path):
    def script(crew, life):
        trainer = trainer_of(crew)
        for step in trainer.steps(4.0):
            learn(trainer)
            if step.position == 1:
                best = trainer.state_dict()
            if step.position == 3:
                break
        trainer.optimizer.step()
        trainer.load_state_dict(best)
        trainer.once(lambda: None)
        for _ in trainer.steps(3):
            learn(trainer)
        crew.leave()
        trainer.optimizer.step()
        trainer.load_state_dict(best)
        return trainer.position

    files, results = record(tmp_path, script)
    assert results == [1, 1]
    assert check(files) == (5, 2, (), ())


def test_a_holder_without_a_recording_may_have_loaded_what_the_others_receive(tmp_path):
    def script(crew, life):
        trainer = trainer_of(crew)
        start = copy.deepcopy(trainer.state_dict())
        for total in (2, 3):
            for _ in trainer.steps(total):
                learn(trainer)
            if (crew.rank, total) == (0, 2):
                trainer.load_state_dict(start)
            trainer.once(lambda: None)

    files, _ = record(tmp_path, script)
    assert check(files) == check([file for file in files if file.rank == 1]) == (5, 2, (), ())


def test_a_scaler_may_skip_a_step_and_a_void_update_makes_none(tmp_path):
    class Derived(torch.optim.SGD):
        def step(self):
            super().step()

    def script(crew, life):
        model, scaler = torch.nn.Linear(1, 1), torch.amp.GradScaler("cpu")
        optimizers = [torch.optim.SGD([model.weight], lr=0.1), Derived([model.bias], lr=0.1)]
        for step in DataParallel(crew, model, optimizers, scaler=scaler).steps(4):
            step.weight = float(step.position != 2)
            scaler.scale(model(torch.ones(1)).sum() * (math.inf if step.position == 1 else 1)).backward()

    files, _ = record(tmp_path, script, ranks=1)
    assert check(files) == (4, 0, (), ())
    observed = [each for each in entries(files) if each.startswith(("stepped", "void"))]
    assert observed == ["stepped 1 1", "void 1", "stepped 1 1"]


@pytest.mark.parametrize("place", ["decided", "step", "applied"])
def test_an_exception_around_the_update_is_no_disagreement(tmp_path, place):
    def script(crew, life):
        def strike(name, *_):
            if (name, crew.rank, trainer.position) == (place, 1, 2) and errors:
                raise errors.pop()

        trainer, errors = trainer_of(crew, observer=strike), [InterruptedError]
        trainer.optimizer.register_step_post_hook(lambda *_: strike("step"))
        while trainer.position < TOTAL:
            try:
                for step in trainer.steps(TOTAL):
                    learn(trainer)
                    step.average()
                    trainer.sum(1)
            except InterruptedError:
                continue
        return errors

    files, results = record(tmp_path, script)
    assert results == [[InterruptedError], []]
    assert check(files) == (TOTAL, 0, (), ())


def test_a_crew_may_advance_before_its_trainer_and_a_process_may_have_several_crews(tmp_path):
    def script(crew, life):
        crew.advance()
        crew.advance()
        trainer_of(crew).once(lambda: None)
        plain(crew, life)

    record(tmp_path, plain, ranks=1)
    files, results = record(tmp_path, script, ranks=1)
    assert results == [None]
    assert sum(file.kind == "training" for file in files) == 3
    assert check(files) == (2 * TOTAL, TOTAL, (), ())


def test_a_crew_without_a_member_records_no_events(tmp_path):
    class OfHosts:
        def __init__(self, crew):
            self.crew = crew

        def __getattr__(self, name):
            return getattr(self.crew, "" if name == "member" else name)

    files, _ = record(tmp_path, lambda crew, life: plain(OfHosts(crew), life), ranks=1)
    assert [file.kind for file in files] == ["rank", "training"]
    assert check(files) == (0, 0, (), ())


def test_the_events_end_where_a_signal_handler_has_interrupted_the_recorder(tmp_path, monkeypatch):
    def words_of(event):
        if getattr(event, "position", None) == 3:
            raise KeyboardInterrupt
        return intact(event)

    intact = text.words_of
    monkeypatch.setattr(text, "words_of", words_of)
    files, (result,) = record(tmp_path, plain, ranks=1)
    assert isinstance(result, KeyboardInterrupt)
    assert entries(files)[-1] == "interrupted"
    assert check(files) == (2, 0, (), ())


def test_files_that_have_reached_their_limit_show_the_updates_before_it(tmp_path):
    def script(crew, life):
        trainer = trainer_of(crew)
        for _ in trainer.steps(50):
            learn(trainer)

    files, _ = record(tmp_path, script, COXLESS_TRACE_LIMIT="8000")
    assert {file.lines[-1][1]["t"] for file in files} == {"full"}
    applied, *rest = check(files)
    assert 0 < applied < 50
    assert rest == [0, (), ()]


def ends(files):
    """The positions to which updates have led."""
    return {int(each.split()[1]) for each in entries(files) if each.startswith("Applied")}


@pytest.mark.processes
def test_processes_that_are_killed_apply_each_update_once(differential, tmp_path, monkeypatch):
    monkeypatch.setenv("COXLESS_TRACE", str(tmp_path / "trace"))
    differential(
        2, ROOT / "tests/impl/training/job/scripts/phases.py", points=3, logs=["*.log"], ignore=["checkpoints"]
    )
    files, _ = read_folder(tmp_path / "trace")
    runs = {line["record"].split()[1] for file in files for _, line in file.lines if line["t"] == "decision"}
    assert sum(file.kind == "training" for file in files) > 2 * len(runs)
    applied, _, *flaws = check(files)
    assert (applied, flaws) == (len(runs) * len(ends(files)), [(), ()])


@pytest.mark.long
@pytest.mark.processes
def test_simulated_jobs_with_faults_show_all_their_updates(tmp_path):
    # A simulation replaces the clock of its whole process, where threads of other tests may still run.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        for seed, loop in enumerate(["job", "job", "training"], start=1):
            outcome = pool.submit(Task(seed, Setup(ranks=3, loop=loop), 30.0).run, tmp_path / str(seed)).result()
            files, _ = read_folder(tmp_path / str(seed))
            applied, repeated, *flaws = check(files)
            assert (outcome.wrong, flaws) == ([], [(), ()])
            assert applied - repeated == max(ends(files))
