"""A mixin for the Trainer of transformers, whose survivors go on."""

import copy
import os
import sys
from collections.abc import Mapping
from typing import Any

import torch.distributed as dist
import transformers
from accelerate.utils import DistributedType

from coxless._internal.patching import replaced
from coxless.errors import RefusalError
from coxless.integrations.crew.batches import GlobalBatches, refuse
from coxless.integrations.crew.job import Job
from coxless.integrations.crew.transformers_loop import Loop
from coxless.protocol.variables import variable

if tuple(map(int, transformers.__version__.split(".")[:2])) < (5, 17):
    raise ImportError(
        f"survivors cannot go on with transformers {transformers.__version__}: pip install 'transformers>=5.17', or "
        "use savepoints"
    )
if variable("LOCAL_RANK", os.environ) is not None and not dist.is_initialized():
    # Accelerate would make a group of all ranks, which no restarted rank could join.
    with replaced(sys, "excepthook", sys.excepthook):  # torch's own would call each rank "rank0"
        dist.init_process_group(store=dist.HashStore(), rank=0, world_size=1)


class CrewMixin:
    """Lets the survivors of a fault go on in a subclass of transformers' Trainer. Put it first among the bases.

        class Trainer(CrewMixin, trl.SFTTrainer): ...

    Import it before you make the TrainingArguments, and start the script with `coxless run`. The training is that of
    one process whose `per_device_train_batch_size` is multiplied by the number of ranks. So `args.world_size` is 1.
    `is_world_process_zero()` is true on the rank that writes, which changes when that rank dies.
    """

    args: Any
    optimizer: Any

    def __init_subclass__(cls, **named: Any) -> None:
        super().__init_subclass__(**named)
        if transformers.Trainer in cls.__mro__[: cls.__mro__.index(CrewMixin)]:
            raise TypeError(f"CrewMixin has no effect in {cls.__name__}: put it first among the bases")

    def __init__(self, *arguments: Any, crew_options: Mapping[str, Any] | None = None, **named: Any) -> None:
        """Takes the arguments of the Trainer.

        Args:
            arguments: For the Trainer.
            crew_options: Options of `DataParallel`, such as `every`. Its `checkpoint` is by default the folder
                `coxless-checkpoints` in `output_dir`, and its `timeout` is `ddp_timeout`. `local` lists attributes of
                the Trainer that `compute_loss` may set on its own rank, since no result depends on them.
            named: For the Trainer.

        Raises:
            RefusalError: An argument asks for what needs all ranks at each step, such as DeepSpeed or FSDP.
        """
        self._job = Job(crew_options or {})
        super().__init__(*arguments, **named)

    def create_accelerator_and_postprocess(self) -> None:
        """Check the arguments, and make an Accelerator that takes this process for the only one."""
        _check(args := self.args)
        args.distributed_state.distributed_type = DistributedType.NO
        super().create_accelerator_and_postprocess()  # type: ignore[misc]
        if (kind := self.accelerator.distributed_type) != DistributedType.NO:  # type: ignore[attr-defined]
            refuse(f"Accelerate's {kind.value}", "it needs all ranks at each step")
        args.distributed_state = copy.copy(args.distributed_state)  # Accelerate's loaders have to stay process 0
        args.distributed_state.process_index = args.distributed_state.local_process_index = int(not self._job.is_first)

    def get_total_train_batch_size(self, args: Any) -> int:
        """Return the samples of one update, on all ranks together."""
        return int(super().get_total_train_batch_size(args)) * self._job.ranks  # type: ignore[misc]

    def set_initial_training_values(self, args: Any, dataloader: Any) -> Any:
        """Count the steps of the global batches."""
        self._job.batches = GlobalBatches(dataloader, self._job.ranks)
        return super().set_initial_training_values(args, self._job.batches)  # type: ignore[misc]

    def create_scheduler(self, num_training_steps: int, optimizer: Any = None) -> Any:
        """Make the scheduler for the optimizer that `DataParallel` steps, and not for Accelerate's wrapper of it."""
        if type(self.optimizer).__name__ == "AcceleratedOptimizer":
            self.optimizer = self.optimizer.optimizer
        return super().create_scheduler(num_training_steps, optimizer)  # type: ignore[misc]

    def _inner_training_loop(self, *arguments: Any, trial: Any = None, **named: Any) -> Any:
        if trial is not None:
            refuse("a hyperparameter search", "a job is one training")
        self._job.folder(self.args.output_dir)
        with self._job.joined():
            return super()._inner_training_loop(*arguments, **named)  # type: ignore[misc]

    def _run_epoch(self, **named: Any) -> None:
        """Run all epochs, since a rank that joins may get the state of any."""
        Loop(self, self._job, **named).run()


class CrewTrainer(CrewMixin, transformers.Trainer):  # type: ignore[misc]
    """The Trainer of transformers with `CrewMixin`, so that the survivors of a fault go on."""


def _check(args: Any) -> None:
    optimizer, needs_all = str(args.optim.value), "it needs all ranks at each step"
    refused = [
        ("deepspeed", args.deepspeed, needs_all),
        ("fsdp", args.fsdp, needs_all),
        ("parallelism_config", args.parallelism_config, needs_all),
        ("optim", ("lomo" in optimizer or "layerwise" in optimizer) and optimizer, "it updates in the backward pass"),
        ("auto_find_batch_size", args.auto_find_batch_size, "one rank would start over alone. Give a size that fits"),
        ("enable_jit_checkpoint", args.enable_jit_checkpoint, "coxless saves the state at SIGTERM"),
        ("ignore_data_skip", args.ignore_data_skip, "a step has to determine its samples"),
    ]
    for name, value, reason in refused:
        if value:
            refuse(f"{name}={value!r}"[:200], reason)
    if dist.is_initialized() and dist.get_world_size() > 1:
        raise RefusalError(
            f"the script has a process group of {dist.get_world_size()} ranks, which no restarted rank could join. "
            "Put `from coxless.integrations.transformers import CrewTrainer` (or CrewMixin) before the "
            "TrainingArguments are made, and leave out init_process_group()"
        )
    if args.n_gpu > 1:
        raise RefusalError(f"this process sees {args.n_gpu} GPUs: start it with `coxless run --ranks {args.n_gpu}`")
