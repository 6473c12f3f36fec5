"""A script may change its model between loops. In a loop body it may add parameter groups, and the rest is refused."""

import pytest
import torch
from torch import nn
from torch.nn.utils import parametrizations, prune
from torch.optim.lr_scheduler import LambdaLR

from coxless.errors import LoopRuleError, StateMismatchError
from coxless.training import DataParallel
from tests.impl.training.loops.returning import assert_close, dies, job
from tests.impl.training.ranks import TIMEOUT, Crew, Harbour, build_with_sgd, loss_of, plainly_trained, rows_at
from tests.impl.training.restart.test_restart import written

pytestmark = pytest.mark.usefixtures("loopback")


def pruned(model, optimizer):
    prune.l1_unstructured(model[0], "weight", 0.3)


def normalized(model, optimizer):
    optimizer.add_param_group({"params": [*parametrizations.weight_norm(model[0]).parametrizations.parameters()]})


def deepened(model, optimizer):
    model.append(nn.PReLU())
    optimizer.add_param_group({"params": [*model[-1].parameters()], "lr": 0.1})


def in_two_loops(crew, change, total, killed_at=None, **options):
    model, optimizer = build_with_sgd(0)
    trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, **options)
    for end in 2, total:
        for step in trainer.steps(end):
            dies(crew, 1, when=step.position == killed_at)
            loss_of(model, step.shard(rows_at(step.position))).backward()
        if end == 2:
            change(model, optimizer)
    return model.state_dict()


@pytest.mark.parametrize("change", [pruned, normalized, deepened])
@pytest.mark.parametrize("fault", ["resume", "restart"])
def test_a_model_that_is_changed_between_loops_ends_as_without_the_fault(store, tmp_path, change, fault):
    model, optimizer = build_with_sgd(0)
    change(plainly_trained(model, optimizer, map(rows_at, range(2))), optimizer)
    plainly_trained(model, optimizer, map(rows_at, range(2, 6)))
    if fault == "restart":
        results = job(store, 2, lambda crew: in_two_loops(crew, change, 6, killed_at=4))
    for total in (4, 6) if fault == "resume" else ():
        results = [in_two_loops(Crew(Harbour(store, 1), 0), change, total, checkpoint=tmp_path)]
        written()
    assert_close(results, model.state_dict())


def test_a_checkpoint_of_a_script_that_has_changed_its_model_in_another_way_is_refused(store, tmp_path):
    in_two_loops(Crew(Harbour(store, 1), 0), pruned, 4, checkpoint=tmp_path)
    written()
    with pytest.raises(StateMismatchError, match=r"another model: parameter '0\.weight_orig' is missing here"):
        in_two_loops(Crew(Harbour(store, 1), 0), deepened, 6, checkpoint=tmp_path)


def decay(position):
    return 1 - position / 10


def thawing(function=decay):
    model = build_with_sgd(0)[0]
    model[0].requires_grad_(False)
    schedule = LambdaLR(optimizer := torch.optim.SGD(model[2].parameters(), 0.5), decay)

    def thaw(position):
        if position >= 2 and len(optimizer.param_groups) == 1:
            optimizer.add_param_group({"params": [*model[0].requires_grad_().parameters()], "lr": 0.2})
            schedule.base_lrs.append(0.2)
            schedule.lr_lambdas.append(function)

    return (model, optimizer, schedule), thaw


@pytest.mark.parametrize("killed_at", [2, 4])
def test_a_group_that_the_body_adds_to_a_lambda_schedule_reaches_a_restarted_rank(store, killed_at):
    def script(crew):
        parts, thaw = thawing()
        for step in DataParallel(crew, *parts, timeout=TIMEOUT).steps(7):
            thaw(step.position)
            dies(crew, 1, when=step.position == killed_at)
            loss_of(parts[0], step.shard(rows_at(step.position))).backward()
        return parts[0].state_dict()

    (model, optimizer, schedule), thaw = thawing()
    for position in range(7):
        thaw(position)
        plainly_trained(model, optimizer, [rows_at(position)])
        schedule.step()
    assert_close(job(store, 2, script), model.state_dict())


@pytest.mark.parametrize("change", [pruned, normalized, deepened, None])
def test_what_a_restarted_rank_could_not_get_is_refused_in_that_step_with_the_model_as_before(store, change):
    parts, thaw = (build_with_sgd(0), None) if change else thawing(lambda _: 1.0)
    trainer = DataParallel(Crew(Harbour(store, 1), 0), *parts, timeout=TIMEOUT)
    before = {}

    def loop():
        for step in trainer.steps(4):
            if step.position == 2:
                before.update({name: each.clone() for name, each in parts[0].state_dict().items()})
                change(*parts) if change else thaw(2)
            loss_of(parts[0], rows_at(step.position)).backward()

    with pytest.raises(LoopRuleError, match=r"position 2: the loop body has .* End the loop at that position"):
        loop()
    assert trainer.position == 2
    assert_close([trainer.state_dict()["model"]], before)
