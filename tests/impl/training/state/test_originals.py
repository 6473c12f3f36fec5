"""The script's own variable for a kept list, dictionary or tensor stays valid through a rollback and a load."""

import copy
import gc
import weakref
from collections import Counter

import numpy as np
import pytest
import torch

from coxless._internal.state.originals import Originals
from coxless.training import DataParallel
from tests.impl.training.loops.returning import dies, job
from tests.impl.training.ranks import TIMEOUT, build, loss_of, rows_at
from tests.impl.training.state.test_kept_values import LARGE, steps_failing_at, trainer_alone

pytestmark = pytest.mark.usefixtures("loopback")
TOTAL = 4
EXPECTED = {"history": [0, 1, 2, 3], "counts": {0: 2, 1: 2}, "total": [6.0], "losses": [0, 10, 20, 30]}


class Script:
    """It writes only through its own variables, and never through what `keep` returns."""

    def __init__(self, trainer, size=2):
        self.history, self.counts, self.total, self.losses = [], Counter(), torch.zeros(size), []
        curves = ({"losses": self.losses},)
        self.kept = trainer.keep(history=self.history, counts=self.counts, total=self.total, curves=curves)

    def body(self, position):
        self.history.append(position)
        self.counts[position % 2] += 1
        self.total += position
        self.losses.append(10 * position)

    def results(self):
        kept = self.kept
        assert kept.history is self.history and kept.counts is self.counts and kept.total is self.total
        assert kept.curves[0]["losses"] is self.losses
        total = self.total.unique().tolist()
        return {"history": self.history, "counts": self.counts, "total": total, "losses": self.losses}


@pytest.mark.parametrize("size", [2, LARGE], ids=["small", "large"])
def test_a_rollback_restores_the_objects_of_the_script(store, size):
    trainer = trainer_alone(store)
    script = Script(trainer, size)
    for step in steps_failing_at(trainer, TOTAL, 0, 2, 2):
        script.body(step.position)
    assert script.results() == EXPECTED


@pytest.mark.parametrize("totals", [[TOTAL], [1, 2, TOTAL]], ids=["one loop", "after skipped loops"])
def test_a_rank_that_comes_back_gets_the_values_into_the_objects_of_its_script(store, caplog, totals):
    def rank(crew):
        trainer = DataParallel(crew, *build(0), timeout=TIMEOUT)
        script = Script(trainer)
        for total in totals:
            for step in trainer.steps(total):
                script.body(step.position)
                dies(crew, 0, when=step.position == 3)
                loss_of(trainer.model, step.shard(rows_at(step.position))).backward()
            assert script.results()["history"][:total] == EXPECTED["history"][:total]
        return script.results()

    assert job(store, 2, rank) == [EXPECTED] * 2
    assert "other hyperparameters or kept values" not in caplog.text


def test_a_resume_from_a_checkpoint_fills_the_objects_of_the_script(store, tmp_path):
    for total in (2, TOTAL):
        trainer = trainer_alone(store, checkpoint=tmp_path, every=1)
        script = Script(trainer)
        for step in steps_failing_at(trainer, total):
            script.body(step.position)
    assert script.results() == EXPECTED


def test_a_state_that_was_loaded_before_keep_fills_them_too(store):
    saved = None
    for total in (2, TOTAL):
        trainer = trainer_alone(store)
        if saved is not None:
            trainer.load_state_dict(saved)
        script = Script(trainer)
        for step in steps_failing_at(trainer, total):
            script.body(step.position)
        saved = copy.deepcopy(trainer.state_dict())
    assert script.results() == EXPECTED


def test_an_initial_value_that_the_script_has_replaced_is_never_written(store, tmp_path):
    for total in (2, TOTAL):
        trainer, zeros, empty = trainer_alone(store, checkpoint=tmp_path, every=1), torch.zeros(()), []
        kept = trainer.keep(total=zeros, history=empty)
        for step in steps_failing_at(trainer, total, total - 1):
            kept.total, kept.history = kept.total + step.position, [*kept.history, step.position]
        assert (zeros.item(), empty) == (0, [])
    assert (kept.total.item(), kept.history) == (6, EXPECTED["history"])


def test_a_state_that_is_saved_in_the_body_says_which_objects_were_in_place_before_it(store):
    saved = None
    for _ in range(2):
        trainer, history = trainer_alone(store), []
        kept = trainer.keep(history=history)
        if saved is not None:
            trainer.load_state_dict(saved)
        for step in steps_failing_at(trainer, 2):
            history.append(step.position)
            if step.position == 1:
                kept.history = None
                saved = copy.deepcopy(trainer.state_dict())
        assert history == [0, 1]


def test_the_memory_of_a_replaced_initial_value_is_freed(store):
    trainer = trainer_alone(store)
    kept = trainer.keep(best={"weight": torch.zeros(2)})
    initial = weakref.ref(kept.best["weight"])
    for _ in steps_failing_at(trainer, 2):
        kept.best = {"weight": torch.ones(2)}
    gc.collect()
    assert initial() is None


def of_inference_mode(_):
    with torch.inference_mode():
        return torch.zeros(2)


def expanded(_):
    return torch.zeros(1).expand(2)


def in_a_read_only_file(folder):
    np.save(folder / "table.npy", np.zeros(2, np.float32))
    return torch.from_numpy(np.load(folder / "table.npy", mmap_mode="r"))


@pytest.mark.filterwarnings("ignore:The given NumPy array is not writable")
@pytest.mark.parametrize("saved", [[0.0, 0.0], [3.0, 3.0], [1.0, 2.0]])
@pytest.mark.parametrize("make", [of_inference_mode, expanded, in_a_read_only_file])
def test_a_tensor_that_refuses_a_plain_write_gets_its_value_all_the_same(make, saved, tmp_path):
    values, originals = {"total": make(tmp_path)}, Originals()
    originals.add(values)
    assert originals.filled({"total": torch.tensor(saved)}, originals.places(values))["total"] is values["total"]
    assert values["total"].tolist() == saved


def test_a_tensor_on_an_array_of_numpy_is_restored_into_that_array():
    array, originals = np.zeros(2, np.float32), Originals()
    originals.add(values := {"total": torch.from_numpy(array)})
    originals.filled({"total": torch.ones(2)}, originals.places(values))
    assert array.tolist() == [1, 1]
    assert values["total"]._version == 1


def test_a_kept_view_of_a_weight_still_follows_it_after_a_rollback_and_a_resume(store, tmp_path, caplog):
    for total in (2, TOTAL):
        trainer = trainer_alone(store, checkpoint=tmp_path, every=1)
        kept = trainer.keep(row=trainer.model[0].weight.detach()[0])
        for step in steps_failing_at(trainer, total, total - 1):
            with torch.no_grad():
                trainer.model[0].weight += step.position
        assert torch.equal(kept.row, trainer.model[0].weight[0])
    assert "now a copy" not in caplog.text


def test_a_kept_view_of_a_weight_follows_it_through_the_loops_that_a_returning_rank_skips(store, caplog):
    def rank(crew):
        trainer, follows = DataParallel(crew, *build(0), timeout=TIMEOUT), []
        kept = trainer.keep(row=(row := trainer.model[0].weight.detach()[0]))
        for total in (1, 2, TOTAL):
            for step in trainer.steps(total):
                dies(crew, 0, when=step.position == 3)
                loss_of(trainer.model, step.shard(rows_at(step.position))).backward()
            follows.append(kept.row is row)
        return follows

    assert job(store, 2, rank) == [[True] * 3] * 2
    assert "now a copy" not in caplog.text


def test_a_kept_tensor_that_shares_the_memory_of_a_weight_does_not_overwrite_the_loaded_weight(store, caplog):
    trainer = trainer_alone(store)
    trainer.keep(best=trainer.model.state_dict())
    saved = copy.deepcopy(trainer.state_dict())
    saved["model"] = {name: torch.ones_like(each) for name, each in saved["model"].items()}
    trainer.load_state_dict(saved)
    assert all((each == 1).all() for each in trainer.model.parameters())
    assert "the value at ['best', '0.weight'] cannot be restored" in caplog.text


def test_a_resume_does_not_write_what_a_later_keep_has_given_into_the_object_of_an_earlier_one(store, tmp_path):
    def run(last):
        trainer, easy, hard, used = trainer_alone(store, checkpoint=tmp_path, every=1), [1], [2], []
        for mix, total in [(easy, 2), (hard, 4), (easy, 6)][:last]:
            kept = trainer.keep(mix=mix)
            used += [kept.mix[0] for _ in steps_failing_at(trainer, total)]
        return used, easy, hard

    assert run(2) == ([1, 1, 2, 2], [1], [2])
    assert run(3) == ([1, 1], [1], [2])


def test_an_object_that_is_kept_in_two_places_stays_one(store):
    trainer = trainer_alone(store)
    kept = trainer.keep(current=None, logs={"main": []})
    kept.current = kept.logs["main"]
    for step in steps_failing_at(trainer, TOTAL, 2):
        kept.current.append(step.position)
    assert kept.logs["main"] == EXPECTED["history"]


def test_an_object_that_moves_among_the_kept_values_or_is_resized_is_still_restored(store):
    trainer, one, grown = trainer_alone(store), {"count": 0}, torch.zeros(0)
    kept = trainer.keep(population=[one, {"count": 0}], grown=grown)
    for step in steps_failing_at(trainer, TOTAL, 1, 2):
        kept.population.reverse()
        one["count"] += 1
        grown.resize_(len(grown) + 1)[-1] = step.position
    assert kept.population == [{"count": TOTAL}, {"count": 0}]
    assert kept.grown.tolist() == EXPECTED["history"]


def test_a_training_state_that_is_itself_a_kept_value_loads_whole(store):
    trainer = trainer_alone(store)
    kept = trainer.keep(best={})
    for step in steps_failing_at(trainer, TOTAL):
        if step.position % 2:
            kept.best.update(copy.deepcopy(trainer.state_dict()))
    weights = kept.best["model"]
    trainer.load_state_dict(kept.best)
    assert trainer.position == 3
    torch.testing.assert_close(trainer.model.state_dict(), weights)


def test_a_value_that_the_checkpoint_lacks_stays_the_object_of_the_script(store, tmp_path):
    list(steps_failing_at(trainer_alone(store, checkpoint=tmp_path, every=1), 2))
    trainer, history = trainer_alone(store, checkpoint=tmp_path, every=1), []
    kept = trainer.keep(history=history)
    for step in steps_failing_at(trainer, TOTAL):
        history.append(step.position)
    assert kept.history == [2, 3]


def test_a_state_of_an_earlier_release_gives_copies_and_the_log_says_so(store, caplog):
    trainer, history = trainer_alone(store), []
    kept, saved = trainer.keep(history=history), trainer.state_dict()
    del saved["in_place"]
    trainer.load_state_dict(saved | {"values": {"history": [0]}})
    assert (kept.history, history) == ([0], [])
    assert "are now copies" in caplog.text
