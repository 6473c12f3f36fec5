"""The `Trainer` of Hugging Face's transformers, with savepoints. It needs the extra `transformers`.

This file imports no Trainer: `protect` is called while transformers may still be importing its own.

Patches:
    - transformers: `Trainer.train`, and during it the methods that plan, fetch batches, log, save and load. They take
      savepoints, and lead the loop back to one. A subclass with a training loop of its own is refused or warned of,
      since no resume could find its way back into that. A list as loader trains unprotected, with a warning.
    - transformers: `deepspeed_load_checkpoint`, in a resume. The savepoint replaces DeepSpeed's checkpoint.
    - transformers: the removal of an old checkpoint waits until no savepoint names it as the best.
"""

import functools
import re
from importlib import import_module
from typing import Any

try:
    import accelerate  # noqa: F401
    import transformers
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"coxless.integrations.transformers needs {error.name}: pip install 'coxless[transformers]'", name=error.name
    ) from error

if not (4, 57) <= tuple(map(int, re.findall(r"\d+", transformers.__version__)[:2])) < (6, 0):
    raise ImportError(
        f"coxless supports transformers 4.57 and 5.x, and {transformers.__version__} is installed: pip install "
        "'transformers>=4.57,<6'"
    )


@functools.cache
def protect() -> None:
    """Give savepoints to the stock `transformers.Trainer` and all its subclasses, for the rest of this process."""
    stock = import_module("transformers.trainer").Trainer
    original = stock.train

    @functools.wraps(original)
    def train(self: Any, *arguments: Any, **named: Any) -> Any:
        protected = import_module(f"{__name__}.protected")
        return protected.train(self, functools.partial(original, self), *arguments, **named)

    stock.train = train
