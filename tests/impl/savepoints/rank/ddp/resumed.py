"""In a rank: a DDP that is made anew after some steps, in many configurations."""

import contextlib
import copy
import json
import warnings

import torch
import torch.distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import coxless
from coxless.savepoints._internal.pytorch.ddp_buckets import Buckets, bucketed_parameters
from coxless_traces.testkit import reached

STEPS = 5
SMALL = {"bucket_cap_mb": 0.001}
CASES = {
    "default": {},
    "small buckets": {"ddp": SMALL},
    "accumulation": {"ddp": SMALL, "accumulate": True},
    "unused parameters": {"ddp": {"find_unused_parameters": True, **SMALL}, "unused": True},
    "static graph": {"ddp": {"static_graph": True, **SMALL}, "unused": True},
    "static graph that looks for unused": {"ddp": {"static_graph": True, "find_unused_parameters": True}},
    "views": {"ddp": {"gradient_as_bucket_view": True, **SMALL}},
    "views that stay": {"ddp": {"gradient_as_bucket_view": True}, "set_to_none": False},
    "order that changes": {"ddp": SMALL, "swap": True},
    "evaluation": {"evaluate": True},
    "wrapped after the restore": {"evaluate": True, "wrap_last": True},
    "more than the first bucket holds": {"rows": 20_000},
    "sparse": {"sparse": True},
}


class Model(nn.Module):
    def __init__(self, case):
        super().__init__()
        self.last, self.left, self.right = nn.Linear(17, 1), nn.Linear(17, 17), nn.Linear(17, 17)
        self.spare = nn.Linear(3, 3) if case.get("unused") else None
        self.offset = nn.Parameter(torch.randn(17))
        self.table = nn.Embedding(case.get("rows", 4), 17, sparse=case.get("sparse", False))
        self.norm = nn.BatchNorm1d(17)

    def forward(self, x, swap=False):
        first, second = (self.right, self.left) if swap else (self.left, self.right)
        x, rows = x + self.offset, torch.arange(len(x)) % 4
        return self.last(second(self.norm(first(self.table(rows) + x)).tanh()))


def step(ddp, optimizer, number, case):
    generator = torch.Generator().manual_seed(10 * number + dist.get_rank())
    ddp.train().zero_grad(case.get("set_to_none", True))
    if case.get("accumulate"):
        with ddp.no_sync():
            ddp(torch.randn(8, 17, generator=generator)).square().mean().backward()
    ddp(torch.randn(8, 17, generator=generator), case.get("swap", False) and number > 0).square().mean().backward()
    optimizer.step()
    if case.get("evaluate"):
        with torch.no_grad():
            ddp(torch.randn(8, 17, generator=generator))


@contextlib.contextmanager
def following(resumed):
    (buckets := Buckets(resumed)).follow([])
    yield buckets
    buckets.stop()


def train(case, stops, *, follow=True):
    """The buffers and weights after each step, with a new model and DDP after each of `stops` steps."""
    weights, learned, history = None, None, []
    for start, stop in zip((0, *stops), (*stops, STEPS), strict=True):
        with following(learned) if follow else contextlib.nullcontext() as buckets:
            torch.manual_seed(0)
            model = Model(case)
            ddp = None if case.get("wrap_last") else DistributedDataParallel(model, **case.get("ddp", {}))
            if weights is not None:
                model.load_state_dict(weights)
                if follow:
                    buckets.restored()
            ddp = ddp or DistributedDataParallel(model, **case.get("ddp", {}))
            for number in range(start, stop):
                step(ddp, torch.optim.SGD(ddp.parameters(), lr=0.1), number, case)
                weights = copy.deepcopy(model.state_dict())
                history.append(torch.cat([each.flatten() for each in weights.values()]))
                learned = json.loads(json.dumps(buckets.state_dict())) if follow else None
    return torch.stack(history)


def all_cases():
    """For each case, whether each way of stopping gives the bits of plain DDP."""
    warnings.simplefilter("ignore")
    dist.init_process_group("gloo")
    same = {}
    for name, case in CASES.items():
        plain = train(case, (), follow=False)
        same[name] = {stops: train(case, stops).equal(plain) for stops in [(), (1,), (2,), (1, 2, 3, 4)]}
        same[name]["unaided"] = train(case, (2,), follow=False).equal(plain)
    return same


def layouts_and_bytes():
    """DDP's buckets and the memory that reading them takes: as torch gives them, and as coxless does."""

    def measured(read):
        with torch.autograd.profiler.profile(profile_memory=True) as profile:
            layout = [list(map(id, bucket)) for bucket in read()]
        return layout, sum(max(each.self_cpu_memory_usage, 0) for each in profile.function_events)

    dist.init_process_group("gloo")
    ddp = nn.parallel.DistributedDataParallel(nn.Linear(100, 100))
    of_torch = measured(lambda: [each.parameters() for each in ddp.reducer._get_zeros_like_grad_buckets()])
    return of_torch, measured(lambda: bucketed_parameters(ddp))


def script(name, *, tracked):
    case = CASES[name]
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = Model(case)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ddp = None if case.get("wrap_last") else DistributedDataParallel(model, **case.get("ddp", {}))
    steps = coxless.track(model, optimizer).range if tracked else range
    ddp = ddp or DistributedDataParallel(model, **case.get("ddp", {}))
    for number in steps(STEPS):
        reached("step", number)
        step(ddp, optimizer, number, case)
    return {name: each.tolist() for name, each in model.state_dict().items()}
