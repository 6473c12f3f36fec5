"""Lets a `DistributedDataParallel` go on after a restart where that of the savepoint was.

DDP sums its first gradients in one layout of buckets, and then rebuilds them in the order in which the gradients
came. With three ranks or more the layout decides the order of summation. So a new DDP would round otherwise than the
undisturbed run, unless it takes over the layout. Without a fault, this module only looks on.

Patches:
    - Hooks on DDP's gradients until its buckets are final, and one on the registration of modules: a resume sums the
      gradients in the same order.
"""

import weakref
import zlib
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.hooks import RemovableHandle

from coxless._internal.patching import Wrapper
from coxless._internal.trees.mapping import copy_of

TESTED = "2.16"
_PRIVATE = {
    DistributedDataParallel: ("_ddp_init_helper",),
    dist.Reducer: (
        *("_push_all_rebuilt_params", "_rebuild_buckets", "_update_process_group", "_get_zeros_like_grad_buckets"),
        *("_remove_autograd_hooks", "_set_static_graph", "get_backward_stats"),
    ),
}
_IDLE_HOOK = dict[object, object]().get
"""A forward pre-hook that returns the arguments as they are. A pickled DDP has it in place of ours."""

Layout = Sequence[Sequence[int]]
"""For each bucket, the indices of its parameters."""


class _Record(NamedTuple):
    """What a DDP has learned."""

    shapes: int
    """A checksum of the shapes of the parameters, by which a restart knows the DDP."""
    layout: str = ""
    """That of the next backward pass, as in `3,2;1,0`; empty if it is still the first one."""
    has_traced: bool = False
    """With `static_graph`: the first backward pass is over, so the buckets are rebuilt after one more."""
    syncs_buffers: bool = True
    """Whether the next forward pass broadcasts the buffers. It does not after one without gradients."""
    views: str = ""
    """For each parameter, 1 if its gradient is a view of a bucket: DDP divides those, and multiplies the others."""


class Buckets:
    """The layouts of the DDP instances of one training."""

    def __init__(self, resumed: dict[str, Any] | None) -> None:
        """`resumed` is the `state_dict()` of the last committed savepoint; None at the start of the training."""
        self._earlier = [_Record(*each) for each in (resumed or {}).get("ddp", ())]
        self._followed: list[_Followed] = []
        self._is_restored = False
        self._installed = ExitStack()

    def state_dict(self) -> dict[str, Any]:
        """A small tree of the present moment, so take it at the savepoint. It makes no collective.

        Each rank needs one after a restart. Rank 0 should get its own; for the others, that of any rank will do.
        """
        self._earlier = []  # the script is past the savepoint, so any further DDP is new
        return {"ddp": [list(each.record()) for each in self._followed]}

    def restored(self) -> None:
        """The model holds the state of the savepoint now. Undo what the set-up has done to the DDP instances."""
        self._is_restored = True
        for each in self._followed:
            each.restore()

    def follow(self, existing: Sequence[DistributedDataParallel]) -> None:
        """Follow these, which have made no backward pass, and all later ones until `stop`.

        After a resume it is a collective. Raises RuntimeError if this torch lacks a private function.
        """
        _check_torch()
        for ddp in existing:
            parameters, sparse = ddp._build_params_for_reducer()
            record, resumes = self._record_of(parameters)
            self._followed.append(_Followed(ddp, parameters, sparse, record, resumes))
        self._installed.enter_context(nn.modules.module.register_module_module_registration_hook(self._registered))

    def _record_of(self, parameters: list[Tensor]) -> tuple[_Record, bool]:
        """Where a new DDP begins, and whether that is where an earlier one was."""
        shapes = zlib.crc32(repr([tuple(each.shape) for each in parameters]).encode())
        if (earlier := next((each for each in self._earlier if each.shapes == shapes), None)) is None:
            return _Record(shapes), False
        self._earlier.remove(earlier)
        for parameter, is_view in zip(parameters, earlier.views, strict=False):
            if is_view == "1" and parameter.grad is None:  # the reducer makes views of those that it finds
                parameter.grad = torch.zeros_like(parameter)
        return earlier, True

    def stop(self) -> None:
        """Follow them no longer. A later training may go on with them."""
        self._installed.close()
        for each in self._followed:
            each.stop()

    def _registered(self, parent: nn.Module, name: str, child: nn.Module) -> None:
        if isinstance(parent, DistributedDataParallel) and name == "module" and not hasattr(parent, "reducer"):
            _check_torch()
            # The constructor is about to overwrite the buffers with those of rank 0.
            own = [(each, copy_of(each)) for each in child.buffers()] if self._is_restored and self._earlier else []
            vars(parent)["_ddp_init_helper"] = partial(self._make_reducer, parent, own)

    def _make_reducer(
        self,
        ddp: DistributedDataParallel,
        own_buffers: Sequence[tuple[Tensor, Tensor]],
        parameters: list[Tensor],
        sparse: list[bool],
        names: object,
        static_graph: bool,
    ) -> None:
        """Stands in, once, for the last step of DDP's constructor."""
        del vars(ddp)["_ddp_init_helper"]
        record, resumes = self._record_of(parameters)
        with torch.no_grad():
            for buffer, own in own_buffers if resumes else ():
                buffer.copy_(own)
        ddp._ddp_init_helper(parameters, sparse, names, static_graph)
        if static_graph:
            ddp.reducer._set_static_graph()  # the constructor does it too late for `_adopt`
        self._followed.append(_Followed(ddp, parameters, sparse, record, resumes))


class _Followed:
    """One DDP of the training. It keeps neither that nor its parameters alive."""

    def __init__(
        self, ddp: DistributedDataParallel, parameters: list[Tensor], sparse: list[bool], at: _Record, resumes: bool
    ) -> None:
        self._ddp, self._parameters = weakref.ref(ddp), [weakref.ref(each) for each in parameters]
        self._sparse, self._record, self._resumes = sparse, at, resumes
        self._order: dict[int, None] = {}
        """The parameters, in the order in which their last gradients came."""
        self._hooks: list[RemovableHandle] = []
        """Those that watch the order, for as long as the layout is not final."""
        if at.layout:
            _adopt(ddp, [list(map(int, bucket.split(","))) for bucket in at.layout.split(";")])
        elif not getattr(ddp, "_use_python_reducer", False):
            for index, parameter in enumerate(parameters):
                accumulator = torch.autograd.graph.get_gradient_edge(parameter).node
                self._hooks.append(accumulator.register_hook(partial(self._came, index)))
            if at.has_traced:
                self._hooks.append(ddp.register_forward_pre_hook(Wrapper(self._catch_up, _IDLE_HOOK)))
        self._is_behind = at.has_traced
        """Whether this DDP has to trace the graph again, and so would rebuild its buckets one pass late."""
        self._views = {index: parameters[index].grad for index, is_view in enumerate(at.views) if is_view == "1"}
        ddp.require_forward_param_sync = at.syncs_buffers

    def restore(self) -> None:
        if not self._resumes or (ddp := self._ddp()) is None:
            return
        ddp.require_forward_param_sync = self._record.syncs_buffers
        for index, view in self._views.items():
            parameter = self._parameters[index]()
            if parameter is not None and view is not None and parameter.grad is not view:
                parameter.grad = view.zero_() if parameter.grad is None else view.copy_(parameter.grad)

    def record(self) -> _Record:
        """That of a DDP that is gone stays: whether it is gone depends on each rank's garbage collector."""
        self._resumes, self._views = False, {}
        if (ddp := self._ddp()) is None:
            return self._record
        record = self._record._replace(syncs_buffers=ddp.require_forward_param_sync)
        if ddp.gradient_as_bucket_view:
            gradients = [each.grad for each in self._alive()]
            record = record._replace(views="".join("01"[each is not None and each._is_view()] for each in gradients))
        if self._hooks and (layout := self._next_layout(ddp)):
            record = record._replace(layout=";".join(",".join(map(str, bucket)) for bucket in layout))
        self._record = record._replace(has_traced=record.has_traced or _has_traced(ddp))
        return self._record

    def stop(self) -> None:
        self._stop_watching()
        self._views = {}

    def _came(self, index: int, *gradients: object) -> None:
        self._order.pop(index, None)
        self._order[index] = None

    def _alive(self) -> list[Tensor]:
        return [parameter for each in self._parameters if (parameter := each()) is not None]

    def _next_layout(self, ddp: DistributedDataParallel) -> Layout | None:
        """That of the next backward pass; None if it is still the first one."""
        if ddp._has_rebuilt_buckets:
            self._stop_watching()
            index = {id(each): number for number, each in enumerate(self._alive())}
            return [[index[id(each)] for each in bucket] for bucket in bucketed_parameters(ddp)]
        if ddp.find_unused_parameters and not ddp.static_graph:  # such a DDP never rebuilds
            self._stop_watching()
            return None
        is_due = any(ddp.reducer.get_backward_stats()) or (self._is_behind and _has_traced(ddp))
        return self._foreseen(ddp) if is_due else None

    def _foreseen(self, ddp: DistributedDataParallel) -> Layout:
        """The layout that DDP is going to make in its next forward pass, if this is rank 0."""
        parameters = self._alive()
        order = [*self._order, *(index for index in range(len(parameters)) if index not in self._order)]
        first = dist._DEFAULT_FIRST_BUCKET_BYTES if ddp.bucket_bytes_cap_default else ddp.bucket_bytes_cap
        limits = getattr(ddp, "bucket_bytes_cap_list", None) or [first, ddp.bucket_bytes_cap]
        layout: Layout
        layout, _ = dist._compute_bucket_assignment_by_size([parameters[i] for i in order], limits, self._sparse, order)
        return layout

    def _catch_up(self, _: object, ddp: nn.Module, arguments: object) -> None:
        if torch.is_grad_enabled() and _has_traced(ddp) and not ddp._has_rebuilt_buckets:
            _adopt(ddp, self._foreseen(ddp))
            ddp._has_rebuilt_buckets = True

    def _stop_watching(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()


def _has_traced(ddp: nn.Module) -> bool:
    return bool(getattr(ddp, "_static_graph_delay_allreduce_enqueued", False))


def _adopt(ddp: nn.Module, layout: Layout) -> None:
    """Rebuild the buckets for good, to the layout that rank 0 gives. A collective."""
    group = _Dictating(ddp.process_group, layout)
    ddp.reducer._update_process_group(group)
    try:
        ddp.reducer._push_all_rebuilt_params()
        ddp.reducer._rebuild_buckets()
    finally:
        ddp.reducer._update_process_group(ddp.process_group)


class _Dictating(dist.ProcessGroup):  # type: ignore[misc]
    """A reducer takes a layout only from its two broadcasts. This group puts one into them."""

    def __init__(self, group: dist.ProcessGroup, layout: Layout) -> None:
        super().__init__(group.rank(), group.size())
        self._group = group
        self._messages = [[*(index for bucket in layout for index in bucket), len(layout)], list(map(len, layout))]

    def broadcast(self, tensors: list[Tensor], options: object) -> object:
        message = self._messages.pop(0)
        if self._group.rank() == 0:
            tensors[0].copy_(torch.tensor(message).view_as(tensors[0]))
        return self._group.broadcast(tensors, options)


def _check_torch() -> None:
    if missing := [name for owner, names in _PRIVATE.items() for name in names if not hasattr(owner, name)]:
        raise RuntimeError(
            f"the DistributedDataParallel of torch {torch.__version__} has no {missing[0]}, which coxless "
            f"needs: install torch {TESTED}, with which it is tested"
        )


def bucketed_parameters(ddp: nn.parallel.DistributedDataParallel) -> list[list[Tensor]]:
    """The parameters of each of the reducer's buckets. Nothing is allocated on their device."""
    with _WithoutZeros():
        buckets = ddp.reducer._get_zeros_like_grad_buckets()
    return [bucket.parameters() for bucket in buckets]


class _WithoutZeros(TorchDispatchMode):  # type: ignore[misc]
    """The reducer shows its buckets only with a tensor of zeros for each, which together are as large as the model."""

    def __torch_dispatch__(self, func: Any, types: object, args: Any = (), kwargs: Any = None) -> Any:
        return torch.empty(0) if func is torch.ops.aten.zeros_like.default else func(*args, **(kwargs or {}))
