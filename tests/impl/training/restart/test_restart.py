"""A job whose ranks have all died goes on from its checkpoints. Saving does not hold the training up."""

import re
import shutil
import threading
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.optim.swa_utils import AveragedModel

from coxless.errors import StateMismatchError
from coxless.training import DataParallel
from coxless.training.restart.checkpoints import Checkpoints
from coxless.training.restart.saver import THREAD, Saver
from tests.impl.training.joining import Trained, learn, same
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, Killed, build, together
from tests.impl.training.restart.test_checkpoints import positions

pytestmark = pytest.mark.usefixtures("loopback")

TOTAL = 9
SLOW, HANGS = 1e3, 1e6
"""Updates that a virtual disk needs for a checkpoint: more than there are, and for ever."""
At = Callable[[str, DataParallel, int], object]


def written() -> None:
    """Waits for the threads that write. The real process would wait at its end."""
    for thread in threading.enumerate():
        if thread.name == THREAD and thread.is_alive():  # else another rank is just starting it
            thread.join(30)


@pytest.fixture(autouse=True)
def nothing_is_left() -> Iterator[None]:
    yield
    written()


def job(store: Any, folders: list[Path], at: At = lambda *_: None, *, waits: bool = True, **options: Any) -> list[Any]:
    """All ranks of a job, from its beginning to its end; each has a folder for checkpoints.

    waits: each step takes longer than saving.
    """
    harbour = Harbour(store, len(folders))

    def rank(number: int) -> Trained:
        crew = Crew(harbour, number)

        def observe(name: str, iteration: Any, details: Any) -> None:
            # Not `written`: a thread that ends is missing from `enumerate` a moment before it stops being alive.
            writing = trainer._driver.storage.saver._writing
            if waits and name == "applied" and isinstance(writing, threading.Thread):
                writing.join(30)
            at(name, trainer, number)

        trainer = DataParallel(
            crew,
            *build(number),
            **{"timeout": TIMEOUT, "checkpoint": folders[number], "every": 2, "observer": observe, **options},
        )
        run = Trained(number, trainer)
        try:
            for step in trainer.steps(TOTAL):
                run.positions.append(step.position)
                learn(trainer, step, number)
        finally:
            harbour.kill(crew.member)
        return run

    results = together([partial(rank, number) for number in range(len(folders))])
    written()
    return results


def die(at: int, *ranks: int) -> At:
    """These ranks die in the step at one position."""

    def check(name: str, trainer: DataParallel, rank: int) -> None:
        if name == "averaged" and trainer.position == at and rank in ranks:
            raise Killed

    return check


@pytest.mark.slow
def test_a_job_whose_ranks_have_all_died_goes_on_to_the_same_bits(store: Any, tmp_path: Path) -> None:
    whole = job(store, [tmp_path / "whole"] * 2)
    cut = [tmp_path / "0", tmp_path / "1"]
    assert [type(each) for each in job(store, cut, die(5, 0, 1))] == [Killed, Killed]
    again = job(store, cut)
    assert [run.positions for run in again] == [list(range(4, TOTAL))] * 2
    assert same(*whole, *again)
    assert [run.positions for run in job(store, cut)] == [[], []], "all is done"


def test_what_is_saved_is_one_position_and_the_training_does_not_wait_for_the_disk(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights: dict[int, dict[str, torch.Tensor]] = {}
    nearly_done = threading.Event()
    write = Checkpoints.write

    def slowly(self: Checkpoints, state: Any, trains: Any) -> None:
        assert nearly_done.wait(30), "the training waits for the disk"
        write(self, state, trains)

    def note(name: str, trainer: DataParallel, _: int) -> None:
        if name == "applied":
            weights[trainer.position] = {n: t.clone() for n, t in trainer.model.state_dict().items()}
            if trainer.position == TOTAL - 1:
                nearly_done.set()

    monkeypatch.setattr(Checkpoints, "write", slowly)
    job(store, [tmp_path], note, waits=False, every=10)
    assert positions(tmp_path) == [5, 9]
    saved = torch.load(tmp_path / "position-000000005.pt")
    assert all(torch.equal(tensor, weights[5][name]) for name, tensor in saved["model"].items())


class Write:
    """A thread that writes to a virtual disk: it is done after so many updates, or when somebody waits for it."""

    def __init__(self, takes: float, work: Callable[[], object]) -> None:
        self.takes, self.work, self.waited = takes, work, False
        self.done = False

    def start(self) -> None:
        """It has only begun."""

    def is_alive(self) -> bool:
        return not self.done

    def join(self, timeout: float | None = None) -> None:
        if self.takes < HANGS:
            self.waited |= not self.done
            self.finish()

    def update(self) -> None:
        self.takes -= 1
        if self.takes <= 0:
            self.finish()

    def finish(self) -> None:
        if not self.done:
            self.done = True
            self.work()


class Disk:
    """A disk on which each checkpoint takes so many updates."""

    def __init__(self, takes: float, monkeypatch: pytest.MonkeyPatch) -> None:
        self.takes = takes
        self.writes: list[Write] = []
        monkeypatch.setattr("coxless.training.restart.saver.threading", SimpleNamespace(Thread=self.thread))

    def thread(self, *, target: Callable[..., object], args: tuple[Any, ...], name: str) -> Write:
        self.writes.append(Write(self.takes, partial(target, *args)))
        return self.writes[-1]

    def update(self) -> None:
        for write in self.writes:
            write.update()


@pytest.mark.slow
@pytest.mark.parametrize(("takes", "waits"), [(1, False), (2, False), (3, True), (SLOW, True)])
def test_the_death_of_all_ranks_costs_at_most_so_many_updates_also_while_a_checkpoint_is_written(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, takes: float, waits: bool
) -> None:
    disk, lost, waited = Disk(takes, monkeypatch), [], []

    def look(name: str, trainer: DataParallel, rank: int) -> None:
        if name == "applied":
            disk.update()
            lost.append(trainer.position - max(positions(tmp_path), default=0))
            waited.append(any(write.waited for write in disk.writes))

    job(store, [tmp_path], look, every=4)
    assert len(lost) == TOTAL
    assert max(lost) <= 4
    assert waited[-1] is waits


@pytest.mark.slow
def test_a_job_that_is_killed_while_it_writes_a_checkpoint_goes_on_from_the_one_before(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as slow:
        disk = Disk(SLOW, slow)
        assert [type(each) for each in job(store, [tmp_path] * 2, die(6, 0, 1), every=4)] == [Killed, Killed]
    assert [write.done for write in disk.writes] == [True, False]
    assert [run.positions for run in job(store, [tmp_path] * 2)] == [list(range(2, TOTAL))] * 2


def test_a_disk_that_hangs_holds_the_training_up_once(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    Disk(HANGS, monkeypatch)
    (run,) = job(store, [tmp_path], every=2)
    assert run.trainer.position == TOTAL
    told = "the checkpoint of position 1 is still not written to .* after 10 s, and the training goes on"
    assert len(re.findall(told, caplog.text)) == 1


def test_a_checkpoint_has_what_an_observer_does_after_its_update(store: Any, tmp_path: Path) -> None:
    """An average of the weights lacked the last update, and so it did in a training that went on from there."""
    model, optimizer = build(0)
    average = AveragedModel(model)

    def follow(name: str, iteration: Any, details: Any) -> None:
        if name == "applied":
            average.update_parameters(model)
            written()

    crew = Crew(Harbour(store, 1), 0)
    trainer = DataParallel(crew, model, optimizer, checkpoint=tmp_path, every=2, observer=follow)
    trainer.register("average", average)
    for step in trainer.steps(4):
        learn(trainer, step, 0)
    for position in (2, 4):
        state = torch.load(tmp_path / f"position-{position:09d}.pt")
        assert state["registered"]["average"]["n_averaged"] == state["position"] == position


def test_whoever_becomes_the_first_rank_saves_at_once(store: Any, tmp_path: Path) -> None:
    """The one before may have died while it was saving, and its disk may be gone."""
    killed, trained = job(store, [tmp_path / "0", tmp_path / "1"], die(5, 0), every=8)
    assert type(killed) is Killed
    assert trained.trainer.position == TOTAL
    assert positions(tmp_path / "0") == [4]
    assert positions(tmp_path / "1") == [6, 8, 9]


@pytest.mark.slow
def test_when_a_rank_dies_while_it_saves_the_end_another_one_saves_it(
    store: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = Checkpoints.write

    def fail(self: Checkpoints, state: Any, trains: Any) -> None:
        if self.path.name == "1" or state["position"] < TOTAL:
            write(self, state, trains)

    def finish(self: Saver) -> None:
        if self.checkpoints.path.name == "0":
            raise Killed

    monkeypatch.setattr(Checkpoints, "write", fail)
    monkeypatch.setattr(Saver, "finish", finish)
    killed, trained = job(store, [tmp_path / "0", tmp_path / "1"])
    assert type(killed) is Killed
    assert trained.trainer.position == TOTAL
    assert positions(tmp_path / "0")[-1] < TOTAL
    assert positions(tmp_path / "1") == [TOTAL]


@pytest.mark.slow
@pytest.mark.parametrize("own", [3, 7])
def test_the_furthest_state_counts_whether_it_was_loaded_by_hand_or_not(store: Any, tmp_path: Path, own: int) -> None:
    job(store, [tmp_path], die(5, 0), every=1, keep=9)
    state = torch.load(tmp_path / "position-000000003.pt")
    state["position"] = own
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *build(0), checkpoint=tmp_path)
    trainer.load_state_dict(state)
    for step in trainer.steps(TOTAL):
        learn(trainer, step, 0)
        assert step.position == max(own, 4)
        return


@pytest.mark.skipif(not Path("/proc/self").exists(), reason="needs a folder in which even root cannot write")
def test_a_folder_that_is_read_only_is_told_at_the_start(store: Any, caplog: pytest.LogCaptureFixture) -> None:
    (run,) = job(store, [Path("/proc")])
    assert run.trainer.position == TOTAL
    assert "no checkpoints can be written, and the training goes on: a file cannot be created" in caplog.text


def test_a_disk_that_fails_does_not_end_the_training(
    store: Any, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def fail(name: str, trainer: DataParallel, _: int) -> None:
        if name == "applied" and trainer.position == 3:
            written()
            shutil.rmtree(tmp_path / "disk")
            (tmp_path / "disk").write_text("no folder any more")

    (run,) = job(store, [tmp_path / "disk"], fail)
    assert run.trainer.position == TOTAL
    assert "no checkpoint of position 4 could be written, and the training goes on: [Errno" in caplog.text
    assert f"no checkpoint of position {TOTAL} could be written: [Errno" in caplog.text


def test_an_optimizer_with_another_order_of_parameters_is_refused(store: Any, tmp_path: Path) -> None:
    """Regression: each parameter got what the optimizer had kept of another one, without a word."""
    job(store, [tmp_path])
    model, _ = build(0)
    optimizer = torch.optim.Adam(reversed(list(model.parameters())))
    trainer = DataParallel(Crew(Harbour(store, 1), 0), model, optimizer, checkpoint=tmp_path)
    with pytest.raises(StateMismatchError, match=r"another order of them: group 0 is 2.bias, .* here, and 0.weight, "):
        next(trainer.steps(TOTAL + 1))
