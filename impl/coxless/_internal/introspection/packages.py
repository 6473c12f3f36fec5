"""Tells libraries from the script, and knows those whose objects hold nothing that a result depends on."""

import functools
import sysconfig
from collections.abc import Collection, Mapping
from typing import Any

from torch import nn

SITE_FOLDERS = ("site-packages", "dist-packages")
LIGHTNING = ("lightning.pytorch", "lightning.fabric", "pytorch_lightning", "lightning_fabric")
REPORTERS = frozenset(
    {"logging", "loguru", "structlog", "tqdm", "rich", "progressbar", "alive_progress", "matplotlib"}
    | {"wandb", "mlflow", "tensorboard", "tensorboardX", "comet_ml", "neptune", "clearml", "aim", "trackio", "swanlab"}
    | {"torch.utils.tensorboard", "torch.profiler", "torch.autograd.profiler", "accelerate.tracking"}
    | {"accelerate.logging", "transformers.integrations.integration_utils"}
    | {f"{each}.{part}" for each in LIGHTNING for part in ("loggers", "profilers", "callbacks.progress")}
)
HANDLES = frozenset(
    {"threading", "_thread", "weakref", "socket", "subprocess", "filelock", "psutil", "multiprocessing.synchronize"}
    | {"multiprocessing.pool", "multiprocessing.context", "concurrent.futures.thread", "concurrent.futures.process"}
    | {"torch.utils.hooks", "torch.cuda.streams", "torch.distributed.distributed_c10d", "torch.distributed.device_mesh"}
    | {"sqlalchemy"}
    | {"requests", "urllib3", "httpx", "aiohttp", "grpc", "boto3", "botocore", "fsspec", "s3fs", "huggingface_hub"}
)
_INSTALLED = (sysconfig.get_path("stdlib"), "<frozen")


def in_packages(module: object, packages: Collection[str]) -> bool:
    return not _with_parents(str(module)).isdisjoint(packages)


@functools.cache
def _with_parents(module: str) -> frozenset[str]:
    parts = module.split(".")
    return frozenset(".".join(parts[:count]) for count in range(1, len(parts) + 1))


def is_reporter(module: str) -> bool:
    """Whether a module belongs to a logger, a progress bar or an experiment tracker."""
    return in_packages(module, REPORTERS)


def belongs_to_process(cls: type) -> bool:
    """Whether results do not depend on its instances: loggers, progress bars, locks, threads, groups and clients."""
    if any(in_packages(base.__module__, REPORTERS) for base in cls.__mro__):
        return not issubclass(cls, nn.Module)
    return in_packages(cls.__module__, HANDLES) and not cls.__name__.endswith("Work")  # A Work holds a result.


def is_installed(namespace: Mapping[str, Any]) -> bool:
    """Whether the module with these globals lies in the standard library or in `site-packages`."""
    file = str(namespace.get("__file__", ""))
    return file.startswith(_INSTALLED) or any(each in file for each in SITE_FOLDERS)
