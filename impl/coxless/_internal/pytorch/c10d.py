"""The private state of `torch.distributed`. Nothing is looked up at import: an older torch lacks some of it."""

import inspect
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from functools import partial, reduce
from importlib import import_module
from typing import Any, cast

import torch
import torch.distributed as dist
from torch.distributed import distributed_c10d as c10d

from coxless.errors import CoxlessError

TESTED = "2.16"

_HELPER = ["group_size", "group_rank", "global_ranks_in_group", "backend", "store", "group_name"]
OVERLAPPING_CALLERS = frozenset(
    {"torch.distributed.fsdp._fully_shard._fsdp_collectives", "torch.nn.modules._functions"}
)
SENDS_DDP_BUFFERS = "_distributed_broadcast_coalesced"
"""The modules of FSDP2 and SyncBatchNorm, and a method of DDP, whose collectives only order the stream."""
CONSTRUCTOR_BROADCAST = "_sync_params_and_buffers"
"""The function of `torch.distributed.utils` with which DDP's constructor sends the model."""
_NEEDED = (
    (c10d, "_new_process_group_helper rendezvous _register_pg_in_world _find_pg_by_ranks_and_tag _check_p2p_op_list"),
    (c10d, "_get_default_timeout _unregister_all_process_groups _update_default_pg _world"),
    (dist.ProcessGroup, "all_gather_single reduce_scatter_single all_to_all_single _register_backend"),
    (torch._C, "_current_graph_task_id _current_autograd_node"),
    (torch._C._distributed_c10d, "_register_work _resolve_process_group"),
    (torch._C._dynamo.eval_frame, "set_code_exec_strategy _FrameExecStrategy _FrameAction"),
    (torch.library, "_scoped_library"),
    (torch._C.Future, "_set_unwrap_func"),
    (torch.serialization, "_open_zipfile_writer"),
    (dist.Work, "block_current_stream"),
)
_DTENSOR = "torch.distributed.tensor"
_CLEARERS = (
    ("debug", "_clear_sharding_prop_cache"),
    ("_sharding_prop", "ShardingPropagator._propagate_tensor_meta_cached.cache_clear"),
    ("_redistribute", "_gen_transform_infos.cache_clear"),
    ("_redistribute", "clear_redistribute_planner_cache"),
    ("_collective_utils", "MeshTopoInfo.build_from_mesh.cache_clear"),
)
_place: list[int] = []
"""The rank and the size of the entry before."""


def missing_in_torch() -> str | None:
    """The first thing that the guard relies on and this torch lacks."""
    missing = [name for owner, names in _NEEDED for name in names.split() if not hasattr(owner, name)]
    if not missing and list(inspect.signature(c10d._new_process_group_helper).parameters)[: len(_HELPER)] != _HELPER:
        missing = [f"_new_process_group_helper({', '.join(_HELPER)})"]
    return missing[0] if missing else None


def check_torch() -> None:
    """Raises RuntimeError if this torch lacks something that the guard relies on."""
    if missing := missing_in_torch():
        raise _untested(missing)


def _untested(missing: str) -> RuntimeError:
    return RuntimeError(
        f"coxless.elastic needs {missing}, which torch {torch.__version__} does not have: install torch {TESTED}, "
        "with which it is tested, or leave out the decorator: coxless.track works from torch 2.11 on"
    )


@contextmanager
def _replaced(**functions: Callable[..., Any]) -> Iterator[None]:
    originals = {name: getattr(c10d, name) for name in functions}
    vars(c10d).update(functions)
    try:
        yield
    finally:
        vars(c10d).update(originals)


def register(group: Any, backend: str, store: dist.Store, name: str, description: str | None, tag: str | None) -> None:
    """Makes a group known to torch, as it does with its own."""
    group._set_group_name(name)
    group._set_group_desc(description or "undefined")
    tags = {"pg_tag": f"user:{tag}"} if tag else {"add_to_default_tag": True}
    config = str(c10d.BackendConfig(backend))
    c10d._register_pg_in_world(group, backend_name=backend, store=store, group_name=name, backend_config=config, **tags)


def tagged(tag: str | None, ranks: list[int]) -> tuple[Any, dist.Store] | None:
    """The group of these ranks that has this tag, with its store."""
    group = c10d._find_pg_by_ranks_and_tag(tag, ranks) if tag else None
    return (group, c10d._world.pg_map[group][1]) if group else None


def is_torchs_excepthook(hook: object) -> bool:
    """Whether this is the wrapper that each `init_process_group` puts around `sys.excepthook`."""
    return getattr(hook, "__name__", None) == "_distributed_excepthook"


def forget_groups() -> None:
    """Leaves torch as if no group had ever been made, also after an `init_process_group` that was left half-way."""
    world = c10d._world
    c10d._update_default_pg(None)
    for table in (world.pg_map, world.pg_names, world.pg_group_ranks, world.pg_backend_config, world.pg_to_tag):
        table.clear()
    world.tags_to_pg.clear()
    world.pg_coalesce_state.clear()
    c10d._unregister_all_process_groups()
    world.group_count = 0  # it names the groups, which a rank that comes back has to name alike
    c10d._backend = c10d._default_pg_init_method = None
    clear_dtensor_caches()


def forget_code_compiled_elsewhere(rank: int, size: int) -> None:
    """`torch.compile` takes `get_rank()` and `get_world_size()` for constants, and does not check them again."""
    if _place and _place != [rank, size] and (dynamo := sys.modules.get("torch._dynamo")) is not None:
        if not hasattr(dynamo, "reset_code_caches"):
            raise _untested("torch._dynamo.reset_code_caches")
        dynamo.reset_code_caches()
    _place[:] = rank, size


def clear_dtensor_caches() -> None:
    """Forget all meshes of earlier entries, if the script has imported DTensor.

    Its caches take a new mesh for an old one of the same shape, which has closed groups and another rank.

    Raises:
        CoxlessError: This torch lacks one of the private functions that do it.
    """
    if _DTENSOR in sys.modules:
        for clear in [_clearer(*each) for each in _CLEARERS]:
            clear()


def _clearer(module: str, name: str) -> Callable[[], object]:
    try:
        found: Callable[[], object] = reduce(getattr, name.split("."), import_module(f"{_DTENSOR}.{module}"))  # type: ignore[assignment]
    except ImportError, AttributeError:
        raise CoxlessError(
            f"torch {torch.__version__} has no {_DTENSOR}.{module}.{name}, which coxless.elastic needs to use DTensor "
            f"with a new process group. It was tested with torch {TESTED}: install that version"
        ) from None
    return found


def replaced_factories(
    rendezvous: Callable[..., Any], make_group: Callable[..., Any], check_batch: Callable[..., Any]
) -> AbstractContextManager[None]:
    """Replace what `init_process_group`, `new_group` and `batch_isend_irecv` call, however a script imports them.

    check_batch: gets torch's own check of a batch as its first argument.
    """
    return _replaced(
        rendezvous=rendezvous,
        _new_process_group_helper=make_group,
        _check_p2p_op_list=partial(check_batch, c10d._check_p2p_op_list),
    )


def default_timeout(backend: str) -> timedelta:
    """The timeout that torch gives a group if the script names none."""
    return cast(timedelta, c10d._get_default_timeout(backend))


def store_of(group: Any = None) -> dist.Store:
    """The store of a process group, or of the default one."""
    return c10d._get_default_store() if group is None else c10d._get_process_group_store(group)


def serves_cpu(group: Any) -> bool:
    """Whether a process group has a backend for tensors on the CPU."""
    return torch.device("cpu") in group._device_types


def has_run_forward(ddp: Any) -> bool:
    """Whether the script calls a DDP, and not only the module inside."""
    return bool(getattr(ddp, "_lazy_init_ran", True))


def is_backend(value: object) -> bool:
    """Whether a value is a backend in torch's C++, and no imitation."""
    return isinstance(value, torch._C._distributed_c10d.Backend)


def interfaces_of(gloo: Any) -> int:
    """How many network interfaces a Gloo backend uses."""
    return len(gloo.options._devices)


def set_timeout(options: Any, timeout: timedelta) -> None:
    """Set the timeout in the options of a backend."""
    options._timeout = timeout


def communicator_of(nccl: Any) -> int:
    """The address of an NCCL backend's `ncclComm_t` on this thread's GPU, or 0 if it has none."""
    return int(nccl._comm_ptr())


def dispatching(backend: Any, kind: Any, devices: Sequence[str], rank: int, size: int) -> Any:
    """A plain `ProcessGroup` around the backend: its checks and its choice of algorithms are then torch's own."""
    group = dist.ProcessGroup(dist.HashStore(), rank, size)
    group._set_default_backend(kind)
    for device in devices:
        group._register_backend(torch.device(device), kind, backend)
    return group
