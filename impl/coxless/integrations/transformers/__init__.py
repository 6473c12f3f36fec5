"""The `Trainer` of Hugging Face's transformers, for `coxless.elastic`. It needs the extra `transformers`."""

try:
    import accelerate  # noqa: F401
    import transformers  # noqa: F401
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(
        f"coxless.integrations.transformers needs {error.name}: pip install 'coxless[transformers]'", name=error.name
    ) from error

from coxless.integrations.transformers.trainer import Seq2SeqTrainer, Trainer
from coxless.training.elastic.decorator import elastic

__all__ = ["Seq2SeqTrainer", "Trainer", "elastic"]
