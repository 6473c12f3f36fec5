"""Several trainings in one script, and the loop of a library."""

import numpy as np
import pytest
import torch

import coxless
from coxless.errors import StateMismatchError
from tests.impl.savepoints.rank.tracked.kit import _visits, calm, disturbed, loss_of, outcome, parts, untracked, update

pytestmark = pytest.mark.usefixtures("warned")


def fold(track, fault, number):
    model, optimizer, loader = parts(8 + 4 * number)
    for epoch in track(model, optimizer, loader).range(3):
        for batch in loader:
            update(model, optimizer, batch)
            next(_visits("updates"))
        fault(number, epoch)
        if (number, epoch) == (1, 1):
            break
    fault(number, "end")
    return outcome(model)


def folds(track, fault):
    return [fold(track, fault, number) for number in range(3)]


@pytest.mark.slow
def test_each_fold_resumes_and_earlier_ones_give_their_results_without_training_again(warned, verdicts):
    expected = folds(untracked, calm)
    assert disturbed(folds) == expected
    assert next(_visits("updates")) == 9 + 4 + 6
    assert warned() == [] and set(verdicts) == {"exact"}


def skipping(track, fault, numbers, done):
    for number in numbers:
        if number not in done:
            result = fold(track, fault, number)
    return result


def stop_in_the_last_fold(*place):
    if place == (2, 1):
        raise KeyError


@pytest.mark.slow
def test_a_script_may_skip_its_finished_folds_and_may_not_run_others(tmp_path):
    with pytest.raises(KeyError):
        disturbed(skipping, [0, 1, 2], (), fault=stop_in_the_last_fold, checkpoint=tmp_path, max_attempts=1)
    options = {"fault": calm, "checkpoint": tmp_path, "max_attempts": 1}
    with pytest.raises(StateMismatchError, match=r"of the training with number=2, .* another one \(number=3\)"):
        disturbed(skipping, [0, 3], (), **options)
    with pytest.raises(StateMismatchError, match="has ended without coming to the training with number=2"):
        disturbed(skipping, [0, 1], (), **options)
    expected = fold(untracked, calm, 2)
    assert disturbed(skipping, [0, 1, 2], (0, 1), **options) == expected
    assert next(_visits("updates")) == 2


def skipping_by_files(track, fault, folder, form):
    """Each training leaves a file, and is skipped if that exists."""

    def train(number):
        torch.save(fold(track, fault, number), folder / str(number))

    if form == "phases":
        if not (folder / "0").exists():
            train(0)
        fault("between")
        if not (folder / "2").exists():
            train(2)
    for config in {"dicts": [{"number": 0}, {"number": 2}], "arrays": np.array([[0, 5], [2, 5]])}.get(form, ()):
        if not (folder / str(number := int(config["number" if form == "dicts" else 0]))).exists():
            train(number)
        fault("between")
    return [torch.load(folder / each) for each in "02"]


@pytest.mark.long
@pytest.mark.parametrize("form", ["phases", "dicts", "arrays"])
def test_a_training_never_gets_the_savepoint_of_one_that_the_script_has_skipped(tmp_path, warned, form):
    expected = [fold(untracked, calm, number) for number in (0, 2)]
    assert disturbed(skipping_by_files, tmp_path, form) == expected
    assert next(_visits("updates")) == 9 + 6
    assert len(warned()) == 1 and "the script has come to another one" in warned()[0]


@pytest.mark.slow
def test_another_branch_of_the_script_leads_to_the_same_training(warned):
    def script(track, fault):
        if coxless.job_info().restarted:
            return fold(track, fault, number=0)
        return fold(track, fault, 0)

    expected = fold(untracked, calm, 0)
    assert (disturbed(script), next(_visits("updates")), warned()) == (expected, 9, [])


@pytest.mark.slow
@pytest.mark.parametrize("tuned", ["lr", "p"])
def test_a_finished_trial_is_not_given_to_one_with_other_hyperparameters(tuned):
    def trial(track, fault, number):
        model, optimizer, _ = parts()
        owner = optimizer.param_groups[0] if tuned == "lr" else vars(model[2])
        owner[tuned] = 0.1 * next(_visits("trials"))  # as an unseeded sampler would
        for step in track(model, optimizer).range(2):
            update(model, optimizer, (torch.randn(4, 4), torch.randn(4, 1)))
            if (number, step) == (1, 1):
                fault()

    with pytest.raises(StateMismatchError, match=rf"other values to `.*\.{tuned}` .* that it has finished"):
        disturbed(lambda track, fault: [trial(track, fault, number) for number in range(2)], max_attempts=2)


def test_a_training_within_a_tracked_loop_is_refused_with_the_way_out():
    def script(track, fault):
        for number in track().range(2):
            fold(track, fault, number)

    with pytest.raises(RuntimeError, match="loop over folds or trials with a plain for statement"):
        disturbed(script, max_attempts=1)


class Engine:
    """As in a library: it takes the batches with `next`, and calls handlers."""

    def __init__(self, step, before, after):
        self.step, self.before, self.after, self.iteration = step, before, after, 0

    def state_dict(self):
        return {"iteration": self.iteration}

    def load_state_dict(self, state):
        self.iteration = state["iteration"]

    def run(self, loader, iterations):
        batches = iter(loader)
        while self.iteration < iterations:
            self.before()
            if (batch := next(batches, None)) is None:
                batch = next(batches := iter(loader))
            self.step(batch)
            self.iteration += 1
            self.after()


def in_a_library(track, fault, before=coxless.savepoint, after=calm):
    model, optimizer, loader = parts()
    losses = []

    def step(batch):
        losses.append(loss_of(model, batch))
        losses[-1].backward()
        if engine.iteration % 2:
            optimizer.step()
            optimizer.zero_grad()
            next(_visits("updates"))
        fault(engine.iteration)

    engine = Engine(step, before, after)
    track(model, optimizer, loader, engine)
    engine.run(loader, 8)
    return outcome(model, losses=[each.item() for each in losses])


@pytest.mark.slow
def test_a_marked_loop_resumes_at_each_iteration(warned, verdicts):
    expected = in_a_library(untracked, calm)
    assert disturbed(in_a_library) == expected
    assert next(_visits("updates")) == 4 + 4
    assert warned() == [] and verdicts == ["exact"] * 8


def test_a_mark_after_the_update_is_refused_without_any_fault():
    with pytest.raises(RuntimeError, match="Call it before each batch is fetched"):
        disturbed(in_a_library, calm, coxless.savepoint, fault=calm, max_attempts=1)


def after_its_own_load(track, fault, rate=0.0, gradient=torch.zeros_like):
    def loading(model, optimizer, *others):
        track(model, optimizer, *others)
        (group,) = optimizer.param_groups
        before, group["lr"] = group["lr"], rate
        for each in group["params"]:
            each.grad = gradient(each)
        optimizer.step()  # as `set_state_dict` of torch does, to have a state to load into
        optimizer.zero_grad()
        group["lr"] = before

    return in_a_library(loading, fault)


@pytest.mark.long
def test_a_step_that_only_makes_the_state_for_a_load_is_no_update(warned, verdicts):
    assert disturbed(after_its_own_load) == after_its_own_load(untracked, calm)
    assert warned() == [] and verdicts == ["exact"] * 8


@pytest.mark.parametrize(("rate", "gradient"), [(0.1, torch.zeros_like), (0.0, torch.ones_like)])
def test_a_step_with_a_rate_or_a_gradient_before_the_first_mark_is_refused(rate, gradient):
    with pytest.raises(RuntimeError, match="comes after a batch or an update"):
        disturbed(after_its_own_load, rate, gradient, fault=calm, max_attempts=1)


def with_ignite(track, fault, folder):
    from ignite.engine import Events, create_supervised_evaluator, create_supervised_trainer
    from ignite.handlers import EarlyStopping, ModelCheckpoint
    from ignite.metrics import MeanSquaredError, RunningAverage

    model, optimizer, loader = parts()
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.7)
    trainer = create_supervised_trainer(model, optimizer, torch.nn.MSELoss())
    evaluator = create_supervised_evaluator(model, {"error": MeanSquaredError()})
    RunningAverage(output_transform=lambda loss: loss, alpha=0.5).attach(trainer, "loss")
    scores, log = [1.0, 3.0, 2.0, 2.5, 9.0], []

    def score(_):
        return scores[trainer.state.epoch - 1]

    saver = ModelCheckpoint(folder, score_function=score, require_empty=False)
    evaluator.add_event_handler(Events.COMPLETED, saver, {"model": model})
    evaluator.add_event_handler(Events.COMPLETED, EarlyStopping(2, score, trainer))
    trainer.add_event_handler(Events.EPOCH_STARTED, lambda: trainer.state.epoch > 1 and scheduler.step())
    trainer.add_event_handler(Events.ITERATION_COMPLETED, lambda: fault(trainer.state.iteration))

    @trainer.on(Events.EPOCH_COMPLETED)
    def evaluate():
        error = evaluator.run([loader.dataset[:]]).metrics["error"]
        log.append((trainer.state.epoch, trainer.state.metrics["loss"], error))
        fault("epoch", trainer.state.epoch)

    track(model, optimizer, scheduler, loader, trainer)
    trainer.add_event_handler(Events.GET_BATCH_STARTED, coxless.savepoint)
    trainer.run(loader, max_epochs=5)
    return outcome(model, log=log, files=sorted(each.name for each in folder.iterdir()))


@pytest.mark.long
def test_a_program_of_ignite_resumes_with_its_handlers(tmp_path, warned, verdicts):
    pytest.importorskip("ignite", reason="pytorch-ignite is not installed")
    expected = with_ignite(untracked, calm, tmp_path / "calm")
    assert (len(expected["log"]), expected["files"]) == (4, ["model_3.0000.pt"])
    assert disturbed(with_ignite, tmp_path / "disturbed") == expected
    assert warned() == [] and set(verdicts) == {"exact"}
