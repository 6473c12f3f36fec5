"""What stands in for a method or a handler does not get into the script's copies and pickles."""

import copy
import pickle
import signal
from collections import UserList
from contextlib import ExitStack
from functools import partial

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from coxless._internal.patching import overridden, skipped, wrapped
from coxless.savepoints._internal.pytorch.ddp_buckets import Buckets
from coxless.savepoints.rank.signals import _Handler


def test_the_copy_of_a_patched_object_has_its_own_stock_methods():
    items = UserList([1])
    with (
        wrapped(items, "append", partial(lambda *_: None, 0)),
        skipped(items, "extend"),
        overridden(items, "count", lambda each: -each),
    ):
        assert items.count(1) == -1
        for other in (copy.deepcopy(items), pickle.loads(data := pickle.dumps(items))):
            other.append(1)
            other.extend([1])
            assert (other.count(1), items) == (3, [1])
    assert b"coxless" not in data


def test_the_wrapper_of_a_signal_handler_equals_it_but_not_the_default_action():
    assert _Handler(None, print) in {print}
    assert _Handler(None, print) != repr
    assert _Handler(None, signal.SIG_DFL) != signal.SIG_DFL


def test_a_static_ddp_can_be_pickled_while_its_buckets_catch_up(loopback):
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        ddp = DistributedDataParallel(torch.nn.Linear(2, 1), static_graph=True)
        shapes = Buckets(None)._record_of(list(ddp.parameters()))[0].shapes
        (buckets := Buckets({"ddp": [[shapes, "", True]]})).follow([ddp])
        with ExitStack() as stack:
            stack.callback(buckets.stop)
            assert ddp._forward_pre_hooks
            other = pickle.loads(data := pickle.dumps(ddp))
            assert torch.equal(other(torch.ones(2)), ddp(torch.ones(2)))
        assert b"coxless" not in data
    finally:
        dist.destroy_process_group()
