"""The insides of one `FullyShardedDataParallel` module, without those that are nested in it."""

from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import torch.distributed as dist
from torch import Tensor, nn

_LAZY_ATTRIBUTES = (
    *("_local_shard", "_full_param_padded", "_full_prec_full_param_padded", "_padded_unsharded_size", "_mp_shard"),
    *("_cpu_grad", "_saved_grad_shard", "_post_backward_hook_state", "_post_backward_hook_handle"),
)
"""What a flat parameter gets in its first step."""


class Original(NamedTuple):
    """A parameter as it was before the flattening."""

    name: str
    """Within the wrapped module."""
    layer: nn.Module
    attribute: str
    shape: Sequence[int]
    piece: Tensor
    """This rank's elements: a view of the flat parameter, which may be empty."""


class Unit:
    """An FSDP module with its flat parameter. It has none if nested modules own all parameters."""

    def __init__(self, module: Any) -> None:
        self._module, self._handle = module, module._handle
        self.flat: Any = None if self._handle is None else self._handle.flat_param
        self.uses_original_parameters: bool = module._use_orig_params
        self.is_sharded = self._handle is not None and bool(self._handle.uses_sharded_strategy)
        self.evaluates_in_full_precision: bool = module._use_full_prec_in_eval
        self.has_tensor_parallelism = self.flat is not None and any(self.flat._param_extensions)

    @property
    def hook_state(self) -> object:
        """That of `register_comm_hook`."""
        return self._module._comm_hook_state

    def ranks(self) -> list[int]:
        """Return the global ranks that share one copy of the parameters."""
        return dist.get_process_group_ranks(self._handle.process_group) if self.is_sharded else [dist.get_rank()]

    def originals(self) -> Iterator[Original]:
        """Yield the flattened parameters, and tied ones under each of their names."""
        if (flat := self.flat) is None:
            return
        pieces, numbers = {}, flat.detach()
        for info, shape, shard in zip(flat._param_infos, flat._shapes, flat._shard_param_infos, strict=True):
            pieces[info.module, info.param_name] = (
                shape,
                numbers.narrow(0, shard.offset_in_shard or 0, shard.numel_in_shard or 0),
            )
        for info in flat._shared_param_infos:
            pieces[info.module, info.param_name] = pieces[info.prim_module, info.prim_param_name]
        for info in (*flat._param_infos, *flat._shared_param_infos):
            name = f"{info.module_name}.{info.param_name}".removeprefix(".")
            yield Original(name, info.module, info.param_name, *pieces[info.module, info.param_name])

    def bookkeeping(self) -> list[str]:
        """Return the attributes of the flat parameter that FSDP owns."""
        return [*(name for name in vars(self.flat) if name.startswith("_")), *_LAZY_ATTRIBUTES]

    def register_shards(self) -> None:
        """Give the layers their own parameters back, as `state_dict` does after a forward pass without a backward."""
        if self._handle is not None and self._handle._skipped_use_sharded_views:
            self._handle._use_sharded_views()

    def free_gathered(self) -> None:
        """Have the next forward pass gather the weights. Without a backward pass, it would use the last ones again."""
        if self.is_sharded and hasattr(self.flat, "_full_param_padded"):
            self._handle._prefetched = False
            if not self._handle.needs_unshard():
                self._handle._free_unsharded_flat_param()
