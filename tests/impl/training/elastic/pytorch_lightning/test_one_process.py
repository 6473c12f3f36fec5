"""The Trainer without a launcher, and what it refuses."""

import inspect
import logging
import os
import signal
import subprocess
import sys
from collections import Counter, OrderedDict, defaultdict, deque
from pathlib import Path
from types import SimpleNamespace

import lightning as L
import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import StochasticWeightAveraging
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import DDPStrategy, FSDPStrategy

from coxless.integrations.lightning import Trainer, cluster, elastic
from coxless.integrations.lightning.requirements import check_private_api
from coxless.integrations.lightning.state.weights import Weights
from coxless.integrations.trees import decode, encode
from coxless.training.elastic.entry import TornSavepointError
from coxless.training.state.transfer import pack, unpack
from tests.impl.training.elastic.pytorch_lightning import scripts

pytestmark = [pytest.mark.filterwarnings("ignore"), pytest.mark.usefixtures("alone")]
BARE = {"max_epochs": 1, "logger": False, "enable_checkpointing": False, **scripts.QUIET}


@pytest.fixture
def alone(tmp_path, monkeypatch):
    """Lightning writes into the folder and the environment."""
    monkeypatch.chdir(tmp_path)
    before = dict(os.environ)
    with torch.random.fork_rng():
        yield
    os.environ.clear()
    os.environ.update(before)


def fit(model=None, **arguments):
    trainer = Trainer(**BARE | arguments)
    trainer.fit(model or scripts.Classifier(), *scripts.loaders(8))
    return trainer


@pytest.mark.slow
def test_without_a_launcher_a_script_for_two_devices_trains_as_lightning_does_on_one(caplog):
    def on_one_device(**arguments):
        return L.Trainer(**arguments | {"devices": 1})

    torch.manual_seed(0)
    wanted = scripts.by_epochs(on_one_device)
    torch.manual_seed(0)
    scripts.assert_same(elastic(scripts.by_epochs)(Trainer), wanted)
    assert "this job has one process" in caplog.text


def test_the_signature_is_lightnings():
    assert inspect.signature(Trainer) == inspect.signature(L.Trainer)


def test_a_trainer_outside_of_an_elastic_function_says_where_it_belongs():
    with pytest.raises(RuntimeError, match="decorated with @elastic"):
        Trainer()
    left_over = elastic(lambda: Trainer(**BARE))()
    with pytest.raises(RuntimeError, match="use it inside of the function"):
        left_over.fit(scripts.Classifier(), *scripts.loaders())


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (lambda: {"strategy": "ddp_spawn"}, "'ddp_spawn' is not supported.*strategy='ddp'"),
        (lambda: {"strategy": "deepspeed_stage_2"}, "'deepspeed_stage_2' is not supported"),
        (lambda: {"strategy": "fsdp"}, "'fsdp' is not supported"),
        (lambda: {"strategy": FSDPStrategy()}, "'FSDPStrategy' is not supported"),
        (lambda: {"strategy": DDPStrategy(start_method="fork")}, "start_method='fork' is not supported"),
        (lambda: {"strategy": DDPStrategy(ddp_comm_state=SimpleNamespace())}, "ddp_comm_state"),
        (lambda: {"callbacks": [StochasticWeightAveraging(0.1)]}, "Use WeightAveraging"),
        (lambda: {"plugins": AsyncCheckpointIO()}, "AsyncCheckpointIO is not supported"),
    ],
)
def test_what_could_not_be_resumed_is_refused_with_the_way_out(arguments, words):
    with pytest.raises(ValueError, match=words):
        elastic(fit)(**arguments())


def test_a_second_fit_is_refused_and_a_second_trainer_may_evaluate():
    @elastic
    def twice():
        trainer = fit()
        assert (
            Trainer(**BARE).validate(trainer.lightning_module, scripts.loaders()[1], verbose=False)[0]["val_loss"] > 0
        )
        with pytest.raises(RuntimeError, match="elastic function of its own"):
            fit()
        with pytest.raises(RuntimeError, match="elastic function of its own"):
            trainer.fit(trainer.lightning_module, *scripts.loaders())

    twice()


def test_a_state_that_cannot_be_sent_is_named_before_the_first_step():
    class Keeping(L.Callback):
        def state_dict(self):
            return {"handle": object()}

    with pytest.raises(TypeError, match=r"Keeping.state_dict\(\): a object cannot be sent"):
        elastic(fit)(callbacks=[Keeping()])


def test_an_attribute_that_changes_and_cannot_be_sent_gets_the_only_warning(caplog):
    class Remembering(scripts.Classifier):
        def on_train_batch_start(self, batch, batch_idx):
            self.latest = SimpleNamespace()

    elastic(fit)(Remembering(), strategy="ddp")
    warned = [
        each.getMessage()
        for each in caplog.records
        if each.name.startswith("coxless") and each.levelno >= logging.WARNING
    ]
    assert [each.split(",")[0] for each in warned] == ["model.latest changes during training"]


def test_an_error_of_the_script_reaches_its_hook_and_the_signal_handlers_stay():
    seen, before = [], signal.getsignal(signal.SIGTERM)

    class Failing(L.Callback):
        def on_train_batch_start(self, *_):
            raise KeyError("of the script")

        def on_exception(self, trainer, module, exception):
            seen.append(exception)

    with pytest.raises(KeyError) as raised:
        elastic(fit)(callbacks=[Failing()])
    assert seen == [raised.value]
    assert signal.getsignal(signal.SIGTERM) == before


def test_on_several_machines_the_local_rank_names_the_device_while_ranks_are_missing(monkeypatch):
    for name, value in {"LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", "GROUP_RANK": "1", "RANK": "3"}.items():
        monkeypatch.setenv(name, value)
    entry = SimpleNamespace(rank=2, size=3, full_size=4)
    trainer = L.Trainer(**cluster.arguments_in(entry, BARE))
    assert (trainer.global_rank, trainer.world_size, trainer.local_rank, trainer.node_rank) == (2, 3, 1, 1)
    assert (trainer.num_devices, trainer.num_nodes, type(trainer.strategy)) == (2, 2, DDPStrategy)
    with pytest.raises(ValueError, match="2 devices on each of 1 nodes, but the job has 4 ranks"):
        cluster.check_devices(entry, 2, 1)


def test_a_lightning_without_a_private_name_is_refused_with_the_tested_version():
    with pytest.raises(ImportError, match=r"lacks loops.loop:_Loop _gone.*tested with Lightning 2\.6"):
        check_private_api({"loops.loop:_Loop": "_restarting _gone"})


@pytest.mark.processes
def test_without_lightning_the_import_names_the_extra():
    code = "import sys; sys.modules['lightning'] = None; import coxless.integrations.lightning"
    ended = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=False)
    assert "pip install 'coxless[lightning]'" in ended.stderr


def test_values_arrive_with_their_types():
    values = {
        "containers": [(1, "a"), {2}, deque([1.5], 3), defaultdict(list, a=[1]), Counter("aa"), OrderedDict(b=None)],
        (1, 2): [Path("a/b"), np.float32(0.1), np.arange(3), float("inf")],
        "tensors": [torch.tensor(0.1), torch.tensor(0.3, dtype=torch.bfloat16), torch.ones(2, 1), torch.tensor(True)],
        "many": [torch.tensor(float(each)) for each in range(20)],
    }
    assert repr(decode(unpack(*pack(encode(values))), torch.device("cpu"))) == repr(values)


@pytest.mark.parametrize("target", [lambda weight: weight.detach(), lambda weight: weight.data])
def test_a_first_write_outside_of_the_step_tears_the_savepoint_and_later_ones_do_not(target):
    model = torch.nn.Linear(3, 3)
    weights = Weights(model, [torch.optim.SGD(model.parameters())], copying=False, gradients=False)
    torn = weights.snapshot()
    assert torn.state_dict()["model"]["weight"].data_ptr() == model.weight.data_ptr()
    target(model.weight).add_(1)
    with pytest.raises(TornSavepointError, match=r"model\.weight was changed in place"):
        torn.state_dict()
    weights.learn_from(torn)
    whole, before = weights.snapshot(), model.weight.detach().clone()
    target(model.weight).add_(1)
    assert torch.equal(whole.state_dict()["model"]["weight"], before)
