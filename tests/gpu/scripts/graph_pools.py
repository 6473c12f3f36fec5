"""Loops whose gradients lie in a graph's memory. The stand-in captures nothing, so there a memory pool imitates one."""

import torch
from harness import on_stand_in, report
from torch.distributed import HashStore

import coxless
from coxless.training import DataParallel

ROWS = torch.arange(8.0, device="cuda").view(2, 1, 4)


class Replay(torch.autograd.Function):
    """As in `make_graphed_callables`, each backward pass writes to the same memory, and returns an alias of it."""

    @staticmethod
    def forward(context, weight, x, static):
        context.x, context.static = x, static
        return x @ weight.t()

    @staticmethod
    def backward(context, gradient):
        return context.static.copy_(gradient.t() @ context.x).detach(), None, None


def graphed(model):
    if not on_stand_in():
        return torch.cuda.make_graphed_callables(model, (ROWS[0].clone(),))
    with torch.cuda.use_mem_pool(pool):
        static = torch.zeros_like(model.weight)
    return lambda x: Replay.apply(model.weight, x, static)


def train(*, warms_up=False, pieces=ROWS):
    model = torch.nn.Linear(4, 1, bias=False, device="cuda")
    torch.nn.init.zeros_(model.weight)
    forward = graphed(model)
    if warms_up:
        forward(ROWS[0]).sum().backward()
    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        try:
            for _ in DataParallel(crew, model, torch.optim.SGD(model.parameters(), 1.0)).steps(2):
                for x in pieces:
                    forward(x).sum().backward()
        except RuntimeError as error:
            crew.leave()
            return str(error)
    return model.weight.tolist()


pool = torch.cuda.MemPool()
report(accumulated=train(), static=train(warms_up=True), replayed=train(pieces=()))
