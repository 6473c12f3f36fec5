"""Under `coxless run` the launcher has started the ranks, and their number may change from one start to the next."""

import os
from collections.abc import Iterable
from importlib import import_module
from typing import Any

from coxless.protocol.variables import variable
from coxless.savepoints.messages import ADDRESS
from coxless.savepoints.rank.session import Session, warn_once
from coxless.savepoints.trainers.lightning.packages import stock


def is_launched() -> bool:
    """Whether coxless has started this process."""
    return bool(variable(ADDRESS, os.environ))


def number(name: str, default: int) -> int:
    """The value of one of the launcher's variables."""
    return int(variable(name, os.environ) or default)


def asked_ranks(given: dict[str, Any]) -> int | None:
    """The number of ranks in the Trainer's arguments; None if they leave it open, or if Lightning rejects them."""
    devices, nodes = _listed(given.get("devices")), given.get("num_nodes", 1)
    count = len(devices) if isinstance(devices, list) else devices
    return count * nodes if isinstance(count, int) and isinstance(nodes, int) and count > 0 else None


def _listed(devices: Any) -> Any:
    """A count or a list, where Lightning also takes these as text."""
    if isinstance(devices, str) and devices.replace(",", "").replace(" ", "").isdigit():
        return [int(each) for each in devices.split(",") if each.strip()] if "," in devices else int(devices)
    return list(devices) if isinstance(devices, tuple) else devices


def arguments_for_launcher(package: str, given: dict[str, Any]) -> dict[str, Any]:
    """The Trainer's arguments, with the devices and the cluster environment of the ranks that are here."""
    devices, size = _listed(given.get("devices", "auto")), number("WORLD_SIZE", 1)
    if asked_ranks(given) == 1 or devices in (0, []):  # as for a test on one rank; and Lightning explains the 0
        return given
    local = 1 if size == 1 else max(number("LOCAL_WORLD_SIZE", 1), number("LOCAL_RANK", 0) + 1)
    fitted = {"devices": devices[:local] if isinstance(devices, list) else local, "num_nodes": -(-size // local)}
    if size == 1:
        return given | fitted
    environments = import_module(f"{package}.plugins.environments")
    environment = environments.TorchElasticEnvironment()
    environment.validate_settings = _any_settings  # machines may have different numbers of ranks
    plugins, strategy = given.get("plugins") or [], given.get("strategy", "auto")
    plugins = list(plugins) if isinstance(plugins, Iterable) else [plugins]
    plugins = [each for each in plugins if not isinstance(each, environments.ClusterEnvironment)]
    if hasattr(strategy, "cluster_environment"):
        strategy.cluster_environment = None
    return given | fitted | {"plugins": [*plugins, environment], "strategy": "ddp" if strategy == "auto" else strategy}


def _any_settings(num_devices: int, num_nodes: int) -> None:
    pass


def sampler_arguments(trainer: Any, arguments: dict[str, Any] | None) -> dict[str, Any] | None:
    """Lightning divides the data among `devices` times `num_nodes` ranks, which may be more than are here."""
    if arguments is None and getattr(trainer.strategy, "is_distributed", False):  # one rank resumes several
        return {"num_replicas": 1, "rank": 0}
    if arguments and is_launched() and arguments.get("num_replicas") == trainer.num_devices * trainer.num_nodes:
        return arguments | {"num_replicas": trainer.world_size}
    return arguments


def check_ranks(trainer: Any, asked: int | None, session: Session, *, resumes: bool) -> None:
    """Raise ValueError if a training would begin with another global batch than the script has asked for."""
    client = session.client
    if trainer.world_size == client.size and (resumes or asked in (None, client.size, client.full_size)):
        return
    if client.full_size == 1:
        warn_if_alone(trainer, asked)
        return
    raise ValueError(
        f"the Trainer's devices times num_nodes is {asked or trainer.world_size}, and the job has {client.full_size} "
        'ranks: start it with that number, or leave devices="auto" and strategy="auto"'
    )


def warn_if_alone(trainer: Any, asked: int | None) -> None:
    """Say so if a script for several devices trains on one."""
    if trainer.world_size == 1 < (asked or 1):
        warn_once(
            "The Trainer asks for %d devices, and this job has one process. It trains on one device, with the batch of "
            "one rank. For more, start it with `coxless run --ranks %d`.",
            *(asked, asked),
        )


def check_start_method(trainer: Any) -> None:
    """Raise ValueError for a strategy that would start processes beside the launcher's."""
    if (method := getattr(trainer.strategy, "_start_method", "popen")) != "popen":
        raise ValueError(
            f"a strategy with start_method={method!r}, such as 'ddp_{method}', is not supported: `coxless run` starts "
            "the processes. Use strategy='ddp'"
        )


def check_fit(trainer: Any) -> None:
    """Raise ValueError if the training has a part whose state no savepoint would hold."""
    kinds, strategy = stock(trainer, "strategies"), trainer.strategy
    supported = kinds.SingleDeviceStrategy, kinds.DDPStrategy, kinds.ModelParallelStrategy
    refused = kinds.XLAStrategy, kinds.SingleDeviceXLAStrategy
    if not isinstance(strategy, supported) or isinstance(strategy, refused):
        raise ValueError(
            f"the strategy {type(strategy).__name__} is not supported: it keeps state outside of the module and its "
            "optimizers. Use strategy='ddp' or 'deepspeed', or ModelParallelStrategy with fully_shard"
        )
    if isinstance(strategy.checkpoint_io, stock(trainer, "plugins.io").AsyncCheckpointIO):
        raise ValueError(
            "AsyncCheckpointIO is not supported: a kill could lose a checkpoint that counts as written. Leave it out"
        )
