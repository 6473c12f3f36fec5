"""The strategy: what Lightning's Trainer calls."""

import fcntl
import os
import sys
from collections.abc import Callable
from contextlib import ExitStack
from functools import cache, partial
from importlib import import_module
from importlib.util import find_spec
from typing import Any, Self

import torch

from coxless._internal.patching import overridden, replaced
from coxless.integrations.crew.batches import GlobalBatches, refuse
from coxless.integrations.crew.job import Job
from coxless.integrations.crew.lightning.fit import Fit
from coxless.integrations.crew.lightning.loggers import Loggers
from coxless.protocol.variables import variable
from coxless.savepoints.trainers.lightning.packages import PACKAGES, callbacks_of, check_version, stock


class CrewStrategy:
    """Lets the survivors of a fault go on under the Trainer of `lightning` or `pytorch_lightning`.

        trainer = L.Trainer(strategy=CrewStrategy())

    Start the script with `coxless run`, whose flags give the ranks and machines. The training is that of one device
    whose loader's batch size is multiplied by the number of ranks. So `trainer.world_size` is 1, and `self.log` needs
    no `sync_dist`. `trainer.is_global_zero` is true on the rank that writes, which changes when that rank dies.
    """

    lightning_module: Any
    accelerator: Any
    checkpoint_io: Any

    def __new__(cls, *, package: str = "", **_: Any) -> Self:
        """Return a strategy of one of Lightning's two packages."""
        if package not in ("", *PACKAGES):
            raise ValueError(f"package is {package!r}: give {' or '.join(map(repr, PACKAGES))}")
        package = package or min(
            PACKAGES, key=lambda name: (name not in sys.modules, not find_spec(name.split(".")[0]))
        )
        return object.__new__(_with_base(cls, package))  # type: ignore[arg-type, no-any-return]

    def __init__(self, *, package: str = "", **options: Any) -> None:
        """Makes the strategy. It joins the crew in `fit`.

        Args:
            package: "pytorch_lightning" for the Trainer of that package, if `lightning` is imported too.
            options: Those of `DataParallel`, such as `every`. Its `checkpoint` is by default the folder
                `coxless-checkpoints` in `default_root_dir`, and its `timeout` is 30 minutes. `local` lists attributes
                of the module or a callback that a step may set on its own rank, since no result depends on them.
        """
        super().__init__()
        self._job, self._undo, self._preparing = Job(options), ExitStack(), ExitStack()
        self._fit: Fit | None = None
        self.lead(self._job.is_first)

    @property
    def root_device(self) -> torch.device:
        """The CPU, or the GPU of this rank's `LOCAL_RANK`."""
        if self.accelerator is None or self.accelerator.name() == "cpu":
            return torch.device("cpu")
        if self.accelerator.name() != "cuda":
            refuse(f"the accelerator {self.accelerator.name()!r}", 'give accelerator="cuda" or "cpu"')
        return torch.device("cuda", int(variable("LOCAL_RANK", os.environ) or 0) % torch.cuda.device_count())

    @property
    def is_global_zero(self) -> bool:
        """Whether this rank writes logs and files."""
        return self._job.is_first

    def lead(self, is_first: bool) -> None:
        """Tell Lightning's `rank_zero_only` whether this rank writes."""
        self.global_rank = int(not is_first)
        stock(self, "utilities").rank_zero_only.rank = import_module(
            "lightning_utilities.core.rank_zero"
        ).rank_zero_only.rank = self.global_rank

    def setup_environment(self) -> None:
        """Check the Trainer, and give all ranks the same log folders. Then they call `prepare_data` one at a time."""
        super().setup_environment()  # type: ignore[misc]
        trainer = self.lightning_module.trainer
        self.lead(self._job.is_first)
        if trainer.state.fn == "fit":
            _check(trainer)
            self._loggers = Loggers(trainer, self._job, self._undo)
        self._preparing.callback(os.close, folder := os.open(".", os.O_RDONLY))
        fcntl.flock(folder, fcntl.LOCK_EX)

    def barrier(self, *_: Any, **__: Any) -> None:
        """Wait for nobody. The first barrier follows `prepare_data`."""
        self._preparing.close()

    def setup(self, trainer: Any) -> None:
        """Set the model and the optimizer up, and for `fit` take over the loop."""
        super().setup(trainer)  # type: ignore[misc]
        if trainer.state.fn == "fit":
            self._fit = Fit(trainer, self._job, self._loggers)
            self._undo.enter_context(overridden(trainer.fit_loop, "run", self._fit.run))

    def process_dataloader(self, dataloader: Any) -> Any:
        """Return the global batches for the training loader, and any other loader as it is."""
        trainer = self.lightning_module.trainer
        if trainer.state.fn != "fit" or trainer.sanity_checking or trainer.validating:
            return dataloader
        self._job.batches = GlobalBatches(dataloader, self._job.ranks)
        return self._job.batches

    def training_step(self, *arguments: Any) -> Any:
        """Run the forward and the backward pass of each of this rank's micro-batches in the present batch."""
        assert self._fit is not None
        return self._fit.training_step(super().training_step, *arguments)  # type: ignore[misc]

    def optimizer_step(self, optimizer: Any, closure: Callable[[], Any], *_: Any, **__: Any) -> Any:
        """Compute and clip the mean gradient, and step the optimizer if the ranks commit the update."""
        loss, precision = closure(), self.precision_plugin  # type: ignore[attr-defined]
        if (scaler := getattr(precision, "scaler", None)) is not None:
            scaler.unscale_(optimizer)
        precision._after_closure(self.lightning_module, optimizer)
        with replaced(self.lightning_module, "_current_fx_name", None):  # or each commit would search all attributes
            self._job.commit()
        return loss

    def save_checkpoint(self, checkpoint: dict[str, Any], filepath: Any, storage_options: Any = None) -> None:
        """Write one of Lightning's checkpoints on the first rank, or on its successor if it dies."""
        write = partial(self.checkpoint_io.save_checkpoint, checkpoint, filepath, storage_options=storage_options)
        self._job.output(write, may_repeat=True)
        if self._fit is not None:
            self._fit.has_saved = True

    def remove_checkpoint(self, filepath: Any) -> None:
        """Delete one of Lightning's checkpoints, after the one that replaces it is written."""
        self._job.output(partial(self.checkpoint_io.remove_checkpoint, filepath), may_repeat=True)

    def teardown(self) -> None:
        """Give the Trainer its own loop back."""
        self._preparing.close()
        self._undo.close()
        self._fit = None
        super().teardown()  # type: ignore[misc]


@cache
def _with_base(cls: type, package: str) -> Any:
    check_version(package)
    return type(cls.__name__, (cls, import_module(f"{package}.strategies").SingleDeviceStrategy), {})


def _check(trainer: Any) -> None:
    module = trainer.lightning_module
    takes = stock(trainer, "utilities.signature_utils").is_param_in_hook_signature
    iterates = any(
        takes(each, "dataloader_iter", explicit=True) for each in (module.training_step, module.validation_step)
    )
    by_time = any(each._train_time_interval for each in callbacks_of(trainer, "ModelCheckpoint"))
    in_turn = "a step has to determine its samples"
    refused = [
        ("manual optimization", not module.automatic_optimization, "the optimizer steps once the ranks have agreed"),
        ("sync_batchnorm=True", trainer._accelerator_connector._layer_sync, "it needs all ranks in each layer"),
        ("a step that takes dataloader_iter", iterates, in_turn),
        ("reload_dataloaders_every_n_epochs", trainer.reload_dataloaders_every_n_epochs, in_turn),
        ("train_time_interval", by_time, "the ranks' clocks differ. Give ModelCheckpoint every_n_train_steps"),
        (
            "StochasticWeightAveraging",
            callbacks_of(trainer, "StochasticWeightAveraging"),
            "it replaces the scheduler. Take the callback WeightAveraging",
        ),
    ]
    for what, is_used, reason in refused:
        if is_used:
            refuse(what, reason)
