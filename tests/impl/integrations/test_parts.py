"""The parts that both Trainers share, and what each refuses before its first step."""

from collections import defaultdict
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset, WeightedRandomSampler

from coxless.errors import LoopRuleError, RefusalError
from coxless.integrations.crew.attributes import Attributes
from coxless.integrations.crew.batches import GlobalBatches
from coxless.integrations.crew.effects import Effects
from coxless.integrations.crew.outbox import Outbox
from coxless.training import DataParallel, pack, unpack

DATA, CPU = list(range(23)), torch.device("cpu")
LOADERS = {
    "shuffled": lambda size: DataLoader(DATA, size, shuffle=True),
    "own generator": lambda size: DataLoader(DATA, size, shuffle=True, generator=torch.Generator().manual_seed(3)),
    "drop_last": lambda size: DataLoader(DATA, size, shuffle=True, drop_last=True),
    "weighted": lambda size: DataLoader(DATA, size, sampler=WeightedRandomSampler(DATA, 20)),
}


def epoch_of(batches, size):
    """Each global batch, as `size` ranks load it."""
    ranks = [[batches.pieces(number, index, size) for number in range(len(batches))] for index in range(size)]
    joined = (
        sorted((each for part in parts for each in part if each.rows), key=lambda each: each.number)
        for parts in zip(*ranks, strict=True)
    )
    return [[row for each in pieces for row in each.data.tolist()] for pieces in joined]


@pytest.mark.parametrize("loader", LOADERS.values(), ids=LOADERS)
@pytest.mark.parametrize("size", [1, 2, 4])
def test_any_number_of_ranks_loads_the_batches_of_one_process_also_after_a_join(loader, size):
    torch.manual_seed(0)
    whole, wanted = loader(6), []
    for _ in range(3):
        wanted.append([each.tolist() for each in whole])
        list(DataLoader(DATA))  # an evaluation
    torch.manual_seed(0)
    batches = GlobalBatches(loader(2), 3)
    for epoch in wanted:
        assert epoch_of(batches, size) == epoch
        batches.evaluations += 1
        torch.manual_seed(9)
        state, batches = unpack(*pack(batches.progress())), GlobalBatches(loader(2), 3)
        batches.restore(state)
        batches.next_epoch()


class Stream(IterableDataset):
    def __iter__(self):
        return iter(DATA)


class Unseeded(list):
    def __iter__(self):
        return iter(np.random.default_rng().permutation(len(self)).tolist())


@pytest.mark.parametrize(
    ("loader", "told"),
    [
        (DataLoader(Stream(), 2), "loader of a Stream"),
        (DATA, "loader of a list"),
        (DataLoader(DATA, 2, sampler=DistributedSampler(DATA, 3, 0)), "one rank's share"),
        (DataLoader(DATA, 2, sampler=Unseeded(DATA)), "another order each time"),
    ],
)
def test_a_loader_whose_batches_the_step_does_not_determine_is_refused(loader, told):
    with pytest.raises(RefusalError, match=f"{told}.*--savepoints"):
        GlobalBatches(loader, 3)


def test_what_a_micro_batch_appends_or_adds_reaches_another_rank_and_not_its_own():
    here, there = (SimpleNamespace(seen=[0], by_mode={"train": {}}, tokens=5) for _ in "12")
    with Effects({"trainer": here}, (), ["tokens"]).recorded("a step") as record:
        here.seen.append({"scores": np.arange(2), "loss": torch.ones(1, requires_grad=True) * 2})
        here.by_mode["train"]["entropy"] = [0.5]
        here.tokens += 3
    assert (here.seen, here.by_mode, here.tokens) == ([0], {"train": {"entropy": []}}, 5)
    Effects({"trainer": there}, (), ["tokens"]).replay(unpack(*pack(record)), CPU)
    assert (there.by_mode, there.tokens) == ({"train": {"entropy": [0.5]}}, 8)
    assert isinstance(there.seen[1]["scores"], np.ndarray) and there.seen[1]["loss"].tolist() == [2]


@pytest.mark.parametrize("change", ["own.count += 1", "own.total.add_(1)", "own.new = 0.5", "own.seen = [1]"])
def test_any_other_change_is_refused_unless_it_is_local(change):
    def step(local):
        own = SimpleNamespace(count=0, total=torch.zeros(()), seen=[])
        with Effects({"module": own}, local).recorded("a step"):
            exec(change, {"own": own})

    step({"count", "total", "new", "seen"})
    with pytest.raises(LoopRuleError, match=r"a step changes the attribute '\w+' of the SimpleNamespace"):
        step(())


def test_a_callback_s_changes_are_rolled_back_and_sent_and_its_arguments_stay():
    def callback(patience):
        own = SimpleNamespace(
            patience=patience,
            count=0,
            losses=[],
            by={"train": defaultdict(list)},
            average=torch.nn.Linear(1, 1),
            model=model,
        )
        return own, Attributes({"callback": own}, model)

    model = torch.nn.Linear(1, 1)
    (one, of_one), (other, of_other) = callback(1), callback(2)
    first = unpack(*pack(of_one.state_dict()))
    one.count, one.losses[:] = 1, [0.5]
    one.by["train"]["loss"].append(1)
    of_other.load_state_dict(of_one.state_dict())
    assert (other.patience, other.count, other.losses) == (2, 1, [0.5])
    assert (other.by["train"]["loss"], other.by["train"]["new"]) == ([1], [])
    assert torch.equal(other.average.weight, one.average.weight) and list(first["modules"]) == ["callback.average"]
    of_one.load_state_dict(first)
    assert (one.count, one.losses) == (0, [])


@pytest.mark.parametrize("before_the_death", range(3))
def test_a_successor_writes_exactly_what_the_dead_writer_has_not(before_the_death):
    notes, written = {}, []
    crew = SimpleNamespace(publish=notes.__setitem__, published=notes.get, iteration=SimpleNamespace(number=1))
    writer, successor = Outbox(crew), Outbox(crew)
    for position, lines in enumerate((["a", "b"], ["c", "d"])):
        crew.iteration.number += 1
        writer.begin(position, is_writer=True), successor.begin(position, is_writer=False)
        for number, line in enumerate(lines):
            for each in (writer, successor)[position and number >= before_the_death :]:
                each.put(lambda line=line: written.append(line))
    assert not successor.has_written(1)
    successor.take_over(1)
    assert written == list("abcd") and successor.has_written(1)


@pytest.mark.slow
@pytest.mark.parametrize("arguments", [{"auto_find_batch_size": True}, {"ignore_data_skip": True}, {"deepspeed": "x"}])
def test_the_trainer_of_transformers_refuses_what_needs_all_ranks(arguments, tmp_path):
    transformers = pytest.importorskip("transformers")
    from coxless.integrations.transformers import CrewTrainer

    args = transformers.TrainingArguments(tmp_path, use_cpu=True)
    vars(args).update(arguments)
    with pytest.raises(RefusalError, match=f"{next(iter(arguments))}=.*--savepoints"):
        CrewTrainer(torch.nn.Linear(1, 1), args)


@pytest.mark.slow
def test_a_mixin_behind_the_trainer_and_a_misspelt_option_are_refused_at_once():
    transformers = pytest.importorskip("transformers")
    from coxless.integrations.transformers import CrewMixin, CrewTrainer

    with pytest.raises(TypeError, match="put it first"):
        type("Mine", (transformers.Trainer, CrewMixin), {})
    with pytest.raises(TypeError, match="'evry'"):
        CrewTrainer(crew_options={"evry": 5})


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore")
def test_lightning_refuses_manual_optimization_before_it_joins(tmp_path):
    lightning = pytest.importorskip("lightning")
    from lightning.pytorch.demos.boring_classes import ManualOptimBoringModel

    from coxless.integrations.lightning import CrewStrategy

    with pytest.raises(RefusalError, match=r"manual optimization.*--savepoints"):
        lightning.Trainer(strategy=CrewStrategy(), default_root_dir=tmp_path).fit(ManualOptimBoringModel())
    assert not list(tmp_path.iterdir())


@pytest.mark.slow
def test_an_accelerate_script_is_pointed_to_the_guide():
    accelerate, model = pytest.importorskip("accelerate"), torch.nn.Linear(1, 1)
    prepared = accelerate.Accelerator(cpu=True).prepare(model, torch.optim.SGD(model.parameters()))
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    with pytest.raises(TypeError, match=r"AcceleratedOptimizer.*'Port a DDP script' in docs/training.md"):
        DataParallel(Stream(), *prepared)
