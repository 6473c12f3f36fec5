"""What does not work with a sharded model is refused, with the way out."""

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed import HashStore
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard, register_fsdp_forward_method
from torch.distributed.tensor import distribute_tensor
from torch.testing._internal.distributed.fake_pg import FakeStore

import coxless
from coxless import hosts
from coxless.errors import StateMismatchError
from coxless.training import DataParallel, clip_grad_norm_
from coxless.training.sharded.layout import Layout


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


def train(trainer, body):
    for step in trainer.steps(1):
        with step:
            body(step)


def layers():
    return nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))


@pytest.fixture
def grid():
    """The mesh of rank 0 of four, whose collectives do nothing."""
    dist.init_process_group("fake", store=FakeStore(), rank=0, world_size=4)
    yield init_device_mesh("cpu", (2, 2), mesh_dim_names=("dp", "tp"))
    dist.destroy_process_group()


@pytest.fixture
def crew():
    """A job of one replica with one rank."""
    place = {"local_store": HashStore(), "local_rank": 0, "local_world_size": 1}
    with hosts.join(HashStore(), host=0, hosts=1, run_id="job", **place) as made:
        yield made
    if dist.is_initialized():
        dist.destroy_process_group()


def test_layouts_that_are_not_one_replica_are_refused(grid):
    def check(model, parameters=None, size=4):
        Layout(model).check([sgd(parameters or model.parameters())], 0, size)

    whole = init_device_mesh("cpu", (4,))
    check(model := fully_shard(layers(), mesh=whole))
    with pytest.raises(ValueError, match=r"rank 0 of 4 in torch's process group, and rank 0 of 2 on its host"):
        check(model, size=2)
    with pytest.raises(ValueError, match="sharded over 2 ranks, and a replica has 4"):
        check(fully_shard(layers(), mesh=grid["dp"]))
    with pytest.raises(ValueError, match=r"a parameter of shape \(3,\) that the sharded model lacks"):
        check(model, [*model.parameters(), nn.Parameter(torch.zeros(3))])
    model.register_buffer("table", distribute_tensor(torch.zeros(4), whole, src_data_rank=None))
    with pytest.raises(ValueError, match="buffer 'table' is a DTensor"):
        check(model)
    model.set_gradient_divide_factor(1.0)
    with pytest.raises(ValueError, match=r"divide factor is 1\.0"):
        check(model)
    fully_shard((model := layers())[0], mesh=whole)
    with pytest.raises(ValueError, match=r"does not manage parameter '1\.weight'"):
        check(model)
    fully_shard(model[1], mesh=grid["tp"])
    with pytest.raises(ValueError, match=r"the ranks \[0, 1, 2, 3\], and also \[0, 1\]"):
        check(model)


def test_a_parameter_outside_of_fsdp_is_refused_once_it_is_unfrozen(grid):
    fully_shard((model := layers())[0], mesh=grid["dp"])
    model[1].requires_grad_(False)
    (layout := Layout(model)).check_managed(model.parameters())
    model[1].bias.requires_grad_()
    with pytest.raises(ValueError, match=r"does not manage parameter '1\.bias'"):
        layout.check_managed(model.parameters())


def test_a_single_parameter_is_clipped_as_by_torch():
    ours, theirs = (nn.Parameter(torch.zeros(2, 2)) for _ in range(2))
    ours.grad, theirs.grad = (torch.full((2, 2), 3.0) for _ in range(2))
    assert clip_grad_norm_(ours, 1.0) == nn.utils.clip_grad_norm_(theirs, 1.0) == 6
    torch.testing.assert_close(ours.grad, theirs.grad)


def test_a_flat_crew_refuses_a_sharded_model_also_after_a_forward_pass(crew):
    model = fully_shard(layers(), mesh=crew.device_mesh("cpu"), reshard_after_forward=False)
    optimizer = sgd(model.parameters())
    model(torch.zeros(1, 4))
    assert not any(hasattr(each, "device_mesh") for each in model.parameters())
    with coxless.join(HashStore(), rank=0, world_size=1) as flat, pytest.raises(TypeError, match="run --sharded"):
        DataParallel(flat, model, optimizer)
    DataParallel(crew, model, optimizer)


def test_a_mesh_of_another_size_is_refused(crew):
    with pytest.raises(ValueError, match=r"the shape \(2, 2\) has 4 ranks: give one with this host's 1"):
        crew.device_mesh("cpu", (2, 2))


def test_calls_that_would_see_one_shard_or_cannot_be_repeated_are_refused(crew):
    model = fully_shard(layers(), mesh=crew.device_mesh("cpu"))
    with pytest.raises(TypeError, match="GradScaler"):
        DataParallel(crew, model, sgd(model.parameters()), scaler=torch.amp.GradScaler("cpu"))
    trainer = DataParallel(crew, model, sgd(model.parameters()))
    with pytest.raises(TypeError, match=r"once\(\) got a DTensor"):
        trainer.once(torch.save, model.state_dict(), "weights.pt")
    with pytest.raises(TypeError, match="all_gather"):
        train(trainer, lambda step: step.all_gather(torch.zeros(1)))
    state = trainer.state_dict()
    with pytest.raises(StateMismatchError, match="has shard 0 of 1, and the state is shard 1 of 1"):
        trainer.load_state_dict(state | {"shard": state["shard"] | {"index": 1}})


def test_state_that_no_other_replica_could_load_is_refused(crew):
    model = fully_shard(layers(), mesh=crew.device_mesh("cpu"))
    trainer = DataParallel(crew, model, optimizer := sgd(model.parameters()))
    with pytest.raises(TypeError, match=r"values\['best'\] is a DTensor"):
        trainer.keep(best=model[0].weight.detach())
    optimizer.state[model[0].weight]["rows"] = model[0].weight.detach().sum(1)
    with pytest.raises(TypeError, match="'rows' is not sharded like its parameter"):
        trainer.state_dict()


def test_a_gradient_that_cannot_be_weighted_is_refused_before_its_update(crew):
    model = nn.Linear(4, 4)
    model.other = model.forward
    register_fsdp_forward_method(fully_shard(model, mesh=crew.device_mesh("cpu")), "other")
    trainer = DataParallel(crew, model, sgd(model.parameters()))
    with pytest.raises(RuntimeError, match="call the model itself"):
        train(trainer, lambda _: model.other(torch.ones(1, 4)).sum().backward())
    assert trainer.position == 0
