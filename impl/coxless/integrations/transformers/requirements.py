"""What the integration needs of transformers, and the settings that it refuses."""

from __future__ import annotations

import dis
import functools
import inspect
from typing import Any

import transformers
from accelerate.state import PartialState

from coxless.training.elastic.entry import Entry

TESTED = "transformers 5.27 with accelerate 1.16"

_METHODS = {
    "_init_training_state": "max_steps num_update_steps_per_epoch num_train_epochs resume_from_checkpoint trial",
    "_run_epoch": "model epoch train_dataloader steps_in_epoch num_update_steps_per_epoch trial ignore_keys_for_eval "
    "start_time resume_from_checkpoint epochs_trained steps_trained_in_current_epoch",
    "_maybe_log_save_evaluate": "tr_loss grad_norm model trial epoch ignore_keys_for_eval start_time learning_rate",
    "_finalize_training": "trial num_train_samples start_time",
    "_evaluate": "trial ignore_keys_for_eval skip_scheduler",
    "_save_checkpoint": "model trial",
    "_get_grad_norm": "model grad_norm",
    "_get_learning_rate": "",
    "_get_train_sampler": "train_dataset",
    "_load_rng_state": "checkpoint",
    "get_resumed_dataloader": "dataloader num_batches",
    "set_initial_training_values": "args dataloader",
}
"""The methods of Trainer that are overridden or called, and their parameters."""

COUNTERS = (
    "_total_loss_scalar",
    "_globalstep_last_logged",
    "_initial_global_step",
    "_initial_num_input_tokens_seen",
    "current_flos",
)
"""What a Trainer counts outside of its TrainerState, besides `_tr_loss`."""

_UPDATES_ELSEWHERE = ("lomo", "layerwise", "schedule_free")
"""Parts of the names of optimizers that change the weights in the backward pass or in an evaluation."""


@functools.cache
def assigned_by(owner: type) -> frozenset[str]:
    """The names of the attributes that the methods of a class assign."""
    functions = [inspect.unwrap(each) for each in vars(owner).values() if inspect.isfunction(each)]
    return frozenset(op.argval for each in functions for op in dis.get_instructions(each) if op.opname == "STORE_ATTR")


def check_private_api(trainer: type = transformers.Trainer) -> None:
    """Raises ImportError if the training loop of the installed transformers is not the one that can be resumed."""
    changed = [
        f"{name}()"
        for name, parameters in _METHODS.items()
        if not hasattr(trainer, name)
        or list(inspect.signature(getattr(trainer, name)).parameters)[1:] != parameters.split()
    ]
    assigned = assigned_by(trainer)
    changed += [name for name in (*COUNTERS, "_tr_loss", "_train_batch_size") if name not in assigned]
    if changed:
        raise ImportError(
            f"coxless cannot resume the Trainer of transformers {transformers.__version__}, which lacks or has changed "
            f"{', '.join(changed)}. It is tested with {TESTED}"
        )


def check_arguments(args: Any, entry: Entry) -> None:
    """Bring TrainingArguments from outside of the function up to date. Raises ValueError for what cannot resume."""
    optimizer = str(getattr(args.optim, "value", args.optim))
    sharded = "no rank holds the whole state. Use plain data parallelism, or FSDP2 in a loop with coxless.track"
    refused = [
        ("deepspeed", args.deepspeed, sharded),
        ("fsdp", args.fsdp, sharded),
        ("parallelism_config", args.parallelism_config is not None, sharded),
        ("auto_find_batch_size", args.auto_find_batch_size, "one rank would start over alone. Give a size that fits"),
        ("enable_jit_checkpoint", args.enable_jit_checkpoint, "coxless handles SIGTERM. Use elastic(checkpoint=...)"),
        ("dataloader_in_order", not args.dataloader_in_order, "the batches could not be found again. Leave it True"),
        (
            "optim",
            any(part in optimizer for part in _UPDATES_ELSEWHERE),
            "it changes the weights outside of its step. Choose another optimizer",
        ),
    ]
    for name, is_set, reason in refused:
        if is_set:
            raise ValueError(f"{name}={getattr(args, name)!r} does not work in an elastic function: {reason}")
    if not PartialState._shared_state:  # they were made before this entry, and their rank and size are forgotten
        vars(args).pop("_setup_devices", None)
        _ = args.device
    if args.world_size != entry.size:
        raise ValueError(
            f"the job has {entry.size} ranks, but the TrainingArguments see {args.world_size}, so each rank would "
            "train alone: without a GPU, give use_cpu=True"
        )


def check_unsharded(trainer: Any, entry: Entry) -> None:
    """Raises ValueError if the model is sharded by other means than the arguments, such as Accelerate's variables."""
    found = {
        "DeepSpeed": trainer.is_deepspeed_enabled,
        "FSDP": trainer.is_fsdp_enabled,
        "a model of DTensors": any(hasattr(each, "device_mesh") for each in trainer.model.parameters()),
        f"a replica of {entry.replica_size} ranks": entry.replica_size > 1,
    }
    for name, is_used in found.items():
        if is_used:
            raise ValueError(
                f"{name} does not work with the Trainer in an elastic function: no rank holds the whole state. Use "
                "plain data parallelism, or FSDP2 in a loop with coxless.track"
            )
