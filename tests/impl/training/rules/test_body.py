"""A loop body gives the update of plain torch, or is refused before its update."""

from itertools import pairwise

import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.checkpoint import checkpoint

from coxless.errors import LoopRuleError
from coxless.training import DataParallel, clip_grad_norm_, shard
from tests.impl.training.loops.returning import assert_close, dies, job
from tests.impl.training.ranks import TIMEOUT, X, build_with_sgd, loss_of, plainly_trained, rows_at

LATE = 5
"""A step that is none of the first."""


def trainer_of(crew, **options):
    return DataParallel(crew, *build_with_sgd(0), timeout=TIMEOUT, bucket_bytes=64, **options)


def trained(store, size, body, total=LATE + 1, **options):
    def script(crew):
        trainer = trainer_of(crew, **options)
        for step in trainer.steps(total):
            body(trainer.model, step)
        return trainer.model.state_dict()

    return job(store, size, script, returns=False)


def plain(loss=loss_of, total=LATE + 1):
    return plainly_trained(*build_with_sgd(0), map(rows_at, range(total)), loss).state_dict()


def learn(model, step, loss=loss_of):
    loss(model, step.shard(rows_at(step.position))).backward()


# -- gradients

CHANGES = {
    "norm": lambda every: nn.utils.clip_grad_norm_(every, 1e-3, foreach=True),
    "norm that is not reached": lambda every: nn.utils.clip_grad_norm_(every, 1e9),
    "sharded norm": lambda every: clip_grad_norm_(every, 1e-3),
    "value": lambda every: nn.utils.clip_grad_value_(every, 1e-3),
    "data": lambda every: [each.grad.data.mul_(0.5) for each in every],
    "new data": lambda every: [setattr(each.grad, "data", each.grad / 2) for each in every],
    "replaced": lambda every: setattr(every[1], "grad", every[1].grad + 1),
    "noise": lambda every: every[3].grad.add_(torch.ones(2)),
}


@pytest.mark.parametrize(("size", "position"), [(1, 0), (1, LATE), (2, LATE)])
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_of_a_ranks_own_gradient_is_refused(store, change, size, position):
    def body(model, step):
        learn(model, step)
        if step.position == position:
            CHANGES[change](list(model.parameters()))

    with pytest.raises(LoopRuleError, match=rf"position {position}: .* gradient of '\d\.\w+'.* Call step\.average\(\)"):
        trained(store, size, body)


def test_clamping_through_data_is_refused_when_it_first_changes_any_gradient(store):
    def body(model, step):
        learn(model, step)
        model[2].bias.grad.data.clamp_(max=-9.0 if step.position == LATE else 1e9)

    with pytest.raises(LoopRuleError, match=rf"position {LATE}: .* '2\.bias'"):
        trained(store, 1, body)


def test_a_script_that_allows_it_gets_the_mean_of_its_changed_gradients(store, caplog):
    def body(model, step):
        learn(model, step)
        for each in model.parameters():
            each.grad.data.clamp_(-0.01, 0.01)

    model, optimizer = build_with_sgd(0)
    for position in range(LATE + 1):
        parts = [
            torch.autograd.grad(loss_of(model, shard(rows_at(position), at, 2)), model.parameters()) for at in (0, 1)
        ]
        for each, *own in zip(model.parameters(), *parts, strict=True):
            each.grad = torch.stack(own).clamp(-0.01, 0.01).mean(0)
        optimizer.step()
    assert_close(trained(store, 2, body, allow_gradient_changes=True), model.state_dict())
    assert "changed gradients" not in caplog.text


def read(model, step):
    learn(model, step)
    assert sum(abs(each.grad.numpy()).sum() + each.grad.data.norm() for each in model.parameters()) > 0


def accumulate(model, step):
    for rows in step.shard(rows_at(step.position)).chunk(2):
        (loss_of(model, rows) / 2).backward()


def recompute(model, step):
    learn(lambda x: checkpoint(model, x.requires_grad_(), use_reentrant=True), step)


def by_a_copy(model, step):
    local, _ = build_with_sgd(0)
    local.load_state_dict(model.state_dict())
    for rows in step.shard(rows_at(step.position)).chunk(2):
        local.zero_grad()
        loss_of(local, rows).backward()
        for each, own in zip(model.parameters(), local.parameters(), strict=True):
            each.grad = own.grad / 2 if each.grad is None else each.grad.add_(own.grad / 2)


def halve_in_a_hook(model, step):
    hooks = [
        each.register_post_accumulate_grad_hook(lambda own: own.grad.data.div_(2) is None or None)
        for each in model.parameters()
    ]
    learn(model, step, lambda *given: 2 * loss_of(*given))
    for hook in hooks:
        hook.remove()


def tell_the_last_piece(model, step):
    pieces = step.micro_batches(step.shard(rows_at(step.position)), 4)
    with torch.no_grad():
        assert len(list(step.micro_batches(X, 4))) == 10
    for number, rows in enumerate(pieces, 1):
        loss_of(model, rows).backward()
        if number == len(pieces):
            break


@pytest.mark.parametrize("body", [read, accumulate, recompute, by_a_copy, halve_in_a_hook, tell_the_last_piece])
def test_a_sound_body_gives_the_weights_of_plain_torch(store, body):
    assert_close(trained(store, 2, body), plain())


# -- micro-batches


def broken_off(pieces):
    yield next(pieces)


@pytest.mark.parametrize(
    ("taken", "most"),
    [
        (list, 4),
        (list, 99),
        (lambda pieces: (now for now, _ in pairwise(each for part in (pieces, [None]) for each in part)), 4),
        (broken_off, 4),
    ],
    ids=["list", "list of one", "look-ahead", "break"],
)
def test_micro_batches_that_are_not_trained_one_by_one_are_refused(store, taken, most):
    def body(model, step):
        for rows in taken(step.micro_batches(rows_at(0), most)):
            loss_of(model, rows).backward()

    with pytest.raises(LoopRuleError, match=r"position 0: .* call backward\(\) on each piece before you take the next"):
        trained(store, 1, body)


def test_two_loops_over_micro_batches_at_once_are_refused(store):
    def body(model, step):
        for pair in zip(step.micro_batches(rows_at(0), 4), step.micro_batches(rows_at(1), 4), strict=True):
            loss_of(model, torch.cat(pair)).backward()

    with pytest.raises(LoopRuleError, match="within two loops over micro-batches"):
        trained(store, 1, body)


# -- means

LABELS = (X[:, :4] > 0).long()
PADDED = LABELS.masked_fill(torch.arange(4) > torch.arange(len(X)).view(-1, 1) % 4, -100)
SHIFTED = LABELS.masked_fill(torch.arange(4) == 3, -100)
CLASSES = torch.tensor([0.3, 2.0])


def tokens(labels, **options):
    def loss(model, rows):
        logits = model(X[rows].unsqueeze(1) * torch.arange(1, 5).view(-1, 1))
        return cross_entropy(logits.flatten(0, 1), labels[rows].flatten(), **options)

    return loss


def weighted(model, rows):
    return nn.NLLLoss(CLASSES)(model(X[rows]).log_softmax(1), LABELS[rows, 0])


def in_an_image(model, rows):
    with torch.autocast("cpu"):
        logits = model(X[rows]).view(-1, 2, 1, 1).expand(-1, 2, 2, 2)
        return torch.stack([cross_entropy(logits, PADDED[rows].view(-1, 2, 2)), loss_of(model, rows)]).sum() / 2


@pytest.mark.parametrize("pieces", [False, True])
@pytest.mark.parametrize("loss", [tokens(PADDED), tokens(PADDED, label_smoothing=0.1), weighted, in_an_image])
def test_a_mean_over_unequal_samples_with_the_weight_of_its_rows_is_refused_on_one_rank(store, loss, pieces):
    def body(model, step):
        own = step.shard(rows_at(0))
        for rows in step.micro_batches(own, 99) if pieces else [own]:
            loss(model, rows).backward()

    with pytest.raises(LoopRuleError, match=r"position 0: the loss is a mean with ignored targets.* Set step\.weight"):
        trained(store, 1, body)


@pytest.mark.parametrize("weight", [None, 7])
def test_denominators_that_do_not_fit_the_weights_of_the_ranks_are_refused_in_any_step(store, weight):
    def body(model, step):
        rows = step.shard(torch.tensor([0, 1]))  # one sample each, so no rank can tell by itself
        step.weight = weight or step.weight
        tokens(PADDED if step.position == LATE else LABELS)(model, rows).backward()

    with pytest.raises(LoopRuleError, match=rf"position {LATE}: .* times its weight on one rank"):
        trained(store, 2, body)


@pytest.mark.parametrize("pieces", [False, True])
@pytest.mark.parametrize(
    ("loss", "weight"),
    [
        (tokens(SHIFTED), None),
        (tokens(PADDED), lambda rows: (PADDED[rows] >= 0).sum() / 8),
        (weighted, lambda rows: CLASSES[LABELS[rows, 0]].sum()),
        (lambda model, rows: tokens(PADDED, reduction="sum")(model, rows) / len(rows) / 4, None),
    ],
    ids=["equal samples", "tokens", "classes", "sum"],
)
def test_a_mean_with_its_right_weight_gives_the_weights_of_plain_torch(store, loss, weight, pieces):
    def body(model, step):
        own = step.shard(rows_at(step.position))
        with torch.no_grad():
            tokens(PADDED)(model, own)
        if weight is not None and not pieces:
            step.weight = float(weight(own))
        for rows in step.micro_batches(own, 4, weight=weight) if pieces else [own]:
            loss(model, rows).backward()

    assert_close(trained(store, 2, body), plain(loss))


# -- settings


class Holder:
    def __init__(self):
        self.tensor = torch.zeros(3)

    def state_dict(self):
        return {"tensor": self.tensor}

    def load_state_dict(self, state):
        self.tensor.copy_(state["tensor"])


@pytest.mark.parametrize("early", [False, True])
@pytest.mark.parametrize(
    ("change", "name"),
    [
        (lambda _, kept, __: kept.small["old"].data.add_(1), "the kept value 'small'"),
        (lambda _, kept, __: kept.large[-1].add_(1), "the kept value 'large'"),
        (lambda optimizer, *_: optimizer.param_groups[0].update(lr=0.1), "'lr' of parameter group 0"),
        (lambda _, __, holder: holder.tensor.add_(1), "what is registered as 'holder'"),
    ],
)
def test_a_setting_that_differs_on_one_rank_is_named_on_all_before_the_update(store, change, name, early):
    def script(crew):
        trainer = trainer_of(crew, compare_every=LATE if "registered" in name else 100)
        kept = trainer.keep(small={"old": torch.zeros(2)}, large=torch.zeros(10_000))
        trainer.register("holder", holder := Holder())
        try:
            for step in trainer.steps(LATE + 1):
                learn(trainer.model, step)
                if early:
                    step.average()
                if (step.position, step.index) == (LATE, 1):
                    change(trainer.optimizer, kept, holder)
        except LoopRuleError as error:
            return trainer.position, str(error)

    for position, told in job(store, 3, script, returns=False):
        assert position == LATE
        assert f"{name} differs between ranks 0, 2 and rank 1" in told


@pytest.mark.parametrize("indices", [(1,), (0, 1)], ids=["one rank", "all"])
def test_a_rate_that_is_first_set_after_the_average_of_a_late_step_is_compared_too(store, indices):
    def script(crew):
        trainer = trainer_of(crew)
        for step in trainer.steps(LATE + 1):
            learn(trainer.model, step)
            step.average()
            if step.position == LATE and step.index in indices:
                trainer.optimizer.param_groups[0]["lr"] = 0.0
        return trainer.model.state_dict()

    if len(indices) == 2:
        assert_close(job(store, 2, script, returns=False), plain(total=LATE))
    else:
        with pytest.raises(LoopRuleError, match=f"position {LATE}: 'lr' of parameter group 0 differs"):
            job(store, 2, script, returns=False)


def test_a_kept_tensor_that_all_ranks_write_through_data_is_equal_on_one_that_comes_back(store):
    def script(crew):
        trainer = trainer_of(crew)
        kept = trainer.keep(large=torch.zeros(10_000))
        for step in trainer.steps(LATE + 1):
            dies(crew, 1, when=step.position == LATE)
            kept.large.data.add_(1)
            learn(trainer.model, step)
        return trainer.model.state_dict()

    assert_close(job(store, 2, script), plain())


# -- a step that has failed


@pytest.mark.parametrize("has_evaluated", [False, True])
def test_after_a_failed_average_evaluate_and_once_do_no_work(store, has_evaluated):
    def script(crew):
        samples, saved, failed, events = [], [], [], []
        trainer = trainer_of(crew, observer=lambda name, *_: events.append(name))
        kept = trainer.keep(scores=[])
        for step in trainer.steps(3):
            dies(crew, 1, when=step.position == 2)
            learn(trainer.model, step)
            step.average()
            failed.append(step.failed)
            if step.position == 2 or has_evaluated:
                total, parts = trainer.evaluate(
                    lambda x, step=step: samples.append(step.failed) or (x.sum(), {"n": len(x)}), X, batch_size=4
                )
                kept.scores.append(round(total / parts["n"], 4))
                trainer.once(saved.append, step.position)
        assert failed == [False, False, True, False]
        assert (samples.count(True), saved.count(2), events.count("failed")) == (int(not has_evaluated), 1, 1)
        assert set(kept.scores) == {round(X.sum().item() / len(X), 4)}
        return trainer.model.state_dict()

    assert_close(job(store, 2, script, returns=False), plain(total=3))


def test_a_loop_that_may_break_gets_its_true_score_and_its_file_after_a_failed_average(store):
    def script(crew):
        trainer, saved = trainer_of(crew), []
        for step in trainer.steps(9):
            dies(crew, 1, when=step.position == 2)
            learn(trainer.model, step)
            step.average()
            if step.position == 2:
                trainer.once(saved.append, trainer.evaluate(torch.sum, torch.arange(8), batch_size=2))
                break
        return saved

    assert job(store, 2, script, returns=False) == [[28]]


def test_a_death_before_an_evaluation_is_one_failure(store):
    def script(crew):
        events = []
        trainer = trainer_of(crew, observer=lambda name, *_: events.append(name))
        for step in trainer.steps(3):
            dies(crew, 1, when=step.position == 2)
            assert trainer.evaluate(len, X, batch_size=8) == len(X)
            learn(trainer.model, step)
        return events.count("failed")

    assert job(store, 2, script, returns=False) == [1]
