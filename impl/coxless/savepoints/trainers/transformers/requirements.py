"""What the integration needs of a Trainer, and the settings that it refuses."""

from typing import Any

import transformers

_PRIVATE = ("_maybe_log_save_evaluate", "_save_checkpoint")
"""The private methods that are wrapped. A resume also keeps `LOADS` from reading its stand-in."""
LOADS = (
    "_load_from_checkpoint",
    "_load_optimizer_and_scheduler",
    "_load_scaler",
    "_load_callback_state",
    "_load_rng_state",
)
_IN_BACKWARD = ("lomo", "layerwise")
"""Parts of the names of optimizers that keep their state in hooks of the backward pass."""


def check(trainer: Any, trial: Any, size: int) -> None:
    """Raises ValueError for a training that could not be resumed, and RuntimeError for an unknown training loop."""
    if missing := [name for name in (*_PRIVATE, *LOADS) if not hasattr(trainer, name)]:
        raise RuntimeError(
            f"the Trainer of transformers {transformers.__version__} has no {missing[0]}(), which coxless needs to "
            "resume it: install 5.27, the newest version that is tested"
        )
    args = trainer.args
    plugin = getattr(trainer.accelerator.state, "fsdp_plugin", None)
    layout = getattr(trainer.accelerator, "parallelism_config", None)
    optimizer = str(getattr(args.optim, "value", args.optim))
    hidden = "it keeps its state where coxless cannot see it"
    refused = [
        ("fsdp_version", getattr(plugin, "fsdp_version", 2) < 2 and 1, f"{hidden}. Give fsdp_config={{'version': 2}}"),
        (
            "parallelism_config",
            getattr(layout, "non_data_parallel_size", 1) > 1 and layout,
            "only data parallelism is tested with the Trainer. Use DDP or FSDP2, or write the loop with coxless.track",
        ),
        ("optim", any(part in optimizer for part in _IN_BACKWARD) and optimizer, f"{hidden}. Choose another optimizer"),
        ("auto_find_batch_size", args.auto_find_batch_size, "one rank would start over alone. Give a size that fits"),
        (
            "enable_jit_checkpoint",
            getattr(args, "enable_jit_checkpoint", False),
            "coxless handles SIGTERM. Use coxless run --checkpoint",
        ),
        ("trial", trial, "a restart would draw other trials. Loop over the settings, and call train() for each"),
    ]
    for name, value, reason in refused:
        if value:
            raise ValueError(f"{name}={value!r} does not work with savepoints: {reason}")
    if args.world_size != size:
        raise ValueError(
            f"the job has {size} ranks, but the TrainingArguments see {args.world_size}, so each rank would train "
            "alone: without a GPU, give use_cpu=True"
        )
