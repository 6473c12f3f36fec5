"""Data-parallel training on `coxless.join` alone, with its own all-reduce and its own transfer of the state.

coxless run --ranks 3 examples/protocol/all_reduce.py
"""

import time

import coxless  # before torch
from coxless.training import Background, CollectiveError, broadcast_state, open_group

import torch

STEPS, BATCH = 200, 60
X = torch.randn(10 * BATCH, 8, generator=torch.Generator().manual_seed(0))
Y = X.sum(dim=1, keepdim=True).tanh()


def train(crew: coxless.Crew) -> torch.nn.Module:
    torch.manual_seed(0)  # so that all ranks of the first iteration begin with the same model
    model = torch.nn.Sequential(torch.nn.Linear(8, 32), torch.nn.Tanh(), torch.nn.Linear(32, 1))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.02, momentum=0.9)
    step, epoch, background = 0, "", Background()
    for iteration in crew.iterations():
        index, size, founding = iteration.index, iteration.world_size, iteration.number == 1
        if iteration.committed and not iteration.rejoined:  # every survivor has the same sum
            optimizer.step()
            step += 1
        if iteration.source is None and not founding:
            if not crew.published("finished"):
                raise SystemExit("no rank holds the model: all that had it have died")
            print("the others have finished without this rank")
            raise SystemExit
        try:
            if iteration.epoch != epoch:  # the members have changed, or a step has failed
                epoch = iteration.epoch
                # Unlike a plain Gloo group, this one aborts a collective as soon as `watch` reports a failure.
                group = open_group(crew.store, epoch, index, size, watch=crew.trouble, background=background)
            if iteration.source is not None and not all(iteration.holders):
                state = broadcast_state(group, (step, model.state_dict(), optimizer.state_dict()), iteration.source)
                if not iteration.holds:
                    step = state[0]
                    model.load_state_dict(state[1])
                    optimizer.load_state_dict(state[2])
            if step == STEPS:
                crew.publish("finished", "yes")  # for a rank that restarts too late
                break
            rows = (step * BATCH + torch.arange(BATCH))[index::size] % len(X)  # the global batch stays the same
            optimizer.zero_grad()
            ((model(X[rows]) - Y[rows]).square().sum() / BATCH).backward()
            for parameter in model.parameters():
                group.all_reduce(parameter.grad)
            if index == 0 and step % 10 == 0:
                print(f"step {step}: world size {size}, loss {(model(X) - Y).square().mean():.4f}", flush=True)
            time.sleep(0.1)  # leaves you time to kill a rank
        except CollectiveError:
            crew.vote(False, holds=iteration.holds or founding)  # nobody applies this step, and all repeat it
    return model


if __name__ == "__main__":
    with coxless.join() as crew:
        print(f"final loss {(train(crew)(X) - Y).square().mean():.6f}")
