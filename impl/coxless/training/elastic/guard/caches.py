"""DTensor's caches take a new mesh for an old one of the same shape, which has closed groups and another rank."""

import sys
from collections.abc import Callable
from functools import reduce
from importlib import import_module

import torch

from coxless.errors import CoxlessError

TESTED = "2.13"
"""The versions of torch with which the names below were tested."""
_PACKAGE = "torch.distributed.tensor"
_CLEARERS = (
    ("debug", "_clear_sharding_prop_cache"),
    ("_sharding_prop", "ShardingPropagator._propagate_tensor_meta_cached.cache_clear"),
    ("_redistribute", "_gen_transform_infos.cache_clear"),
    ("_redistribute", "clear_redistribute_planner_cache"),
    ("_collective_utils", "MeshTopoInfo.build_from_mesh.cache_clear"),
)


def clear_dtensor_caches() -> None:
    """Forget all meshes of earlier entries, if the script has imported DTensor.

    Raises:
        CoxlessError: This torch lacks one of the private functions that do it.
    """
    if _PACKAGE in sys.modules:
        for clear in [_clearer(*each) for each in _CLEARERS]:
            clear()


def _clearer(module: str, name: str) -> Callable[[], object]:
    try:
        found: Callable[[], object] = reduce(getattr, name.split("."), import_module(f"{_PACKAGE}.{module}"))  # type: ignore[assignment]
    except (ImportError, AttributeError):
        raise CoxlessError(
            f"torch {torch.__version__} has no {_PACKAGE}.{module}.{name}, which coxless.elastic needs to use DTensor "
            f"with a new process group. It was tested with torch {TESTED}: install that version"
        ) from None
    return found
