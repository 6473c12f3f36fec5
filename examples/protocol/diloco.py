"""DiLoCo on handwritten digits, with ranks that come and go: coxless run --ranks 3 examples/protocol/diloco.py.

It uses `coxless.join` alone, and a round takes two of its iterations. In the first, each rank trains its own copy of
the model. In the second, the live ranks average their changes, and an outer optimizer applies the mean. So ranks wait
for each other only between iterations, a death costs only that rank's share of a round, and a restarted rank gets the
state before the next round.

With OUTER = {"lr": 1.0} this is local SGD: the new model is the mean of the copies. It needs the extra `demo`.

A round can also be one step of `DataParallel`: train a local copy of the model, `register` its optimizer, and set each
gradient to the shared weight minus the copy's. That is shorter, but the survivors repeat the round after a death, and a
returning rank has another rank's moments.
"""

import copy
import time
from datetime import timedelta

import coxless  # before torch
from coxless.training import Background, CollectiveError, broadcast_state, open_group

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn
from torch.nn.utils import parameters_to_vector

ROUNDS, INNER_STEPS, BATCH = 30, 20, 32
OUTER = {"lr": 0.7, "momentum": 0.6, "nesterov": True}
TIMEOUT = timedelta(hours=1)  # longer than a round, since a restarted rank waits for the round's end

digits = load_digits()
images, labels = torch.tensor(digits.data / 16, dtype=torch.float32), torch.tensor(digits.target)
TRAINING = 1500  # the other 297 images are the test set


def train_alone(local: nn.Module, inner: torch.optim.Optimizer, rank: int, round_number: int) -> None:
    generator = torch.Generator().manual_seed(rank * ROUNDS + round_number)
    for rows in torch.randint(TRAINING, (INNER_STEPS, BATCH), generator=generator):
        inner.zero_grad()
        nn.functional.cross_entropy(local(images[rows]), labels[rows]).backward()
        inner.step()
    time.sleep(0.5)  # leaves you time to kill a rank


def accuracy(model: nn.Module) -> float:
    return float((model(images[TRAINING:]).argmax(dim=1) == labels[TRAINING:]).float().mean())


def weights(model: nn.Module) -> Tensor:
    return parameters_to_vector(model.parameters()).detach()


def outer_step(model: nn.Module, outer: torch.optim.Optimizer, mean: Tensor) -> None:
    sizes = [parameter.numel() for parameter in model.parameters()]
    for parameter, part in zip(model.parameters(), mean.split(sizes), strict=True):
        parameter.grad = part.view_as(parameter)
    outer.step()


def train(crew: coxless.Crew) -> nn.Module:
    torch.manual_seed(0)  # so that all ranks of the first iteration begin with the same model
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    local = copy.deepcopy(model)
    outer = torch.optim.SGD(model.parameters(), **OUTER)
    inner = torch.optim.AdamW(local.parameters(), lr=0.01)  # its state stays with this process
    done, averaging = 0, False  # all ranks agree on these, and on `model` and `outer`
    change: Tensor | None = None  # how this rank's copy has changed in this round
    total = torch.empty(0)  # the sum of the changes
    trained: list[int] = []  # the ranks whose changes are in the sum
    epoch, background = "", Background()

    for iteration in crew.iterations():
        index, size, founding = iteration.index, iteration.world_size, iteration.number == 1
        if iteration.rejoined:
            change = None
        elif iteration.committed:
            if averaging and trained:  # if all who had trained are gone, the round is repeated
                outer_step(model, outer, total / len(trained))
                done, change = done + 1, None
                if index == iteration.source:
                    print(f"round {done}: ranks {trained}, test accuracy {accuracy(model):.3f}", flush=True)
            averaging = not averaging
        if iteration.source is None and not founding:
            if not crew.published("finished"):
                raise SystemExit("no rank holds the model: all that had it have died")
            print("the others have finished without this rank")
            raise SystemExit
        try:
            if iteration.epoch != epoch:
                epoch = iteration.epoch
                group = open_group(crew.store, epoch, index, size, watch=crew.trouble, background=background)
            if iteration.source is not None and not all(iteration.holders):
                state = (done, averaging, model.state_dict(), outer.state_dict())
                state = broadcast_state(group, state, iteration.source)
                if not iteration.holds:
                    done, averaging = state[:2]
                    model.load_state_dict(state[2])
                    outer.load_state_dict(state[3])
            if done == ROUNDS:
                crew.publish("finished", "yes")  # for a rank that restarts too late
                break
            if averaging:  # a rank that has just joined adds zeros, and does not count
                total = torch.zeros_like(weights(model)) if change is None else change.clone()
                counts = torch.zeros(size)
                counts[index] = change is not None
                group.all_reduce(total)
                group.all_reduce(counts)
                trained = [member.rank for member, count in zip(iteration.participants, counts, strict=True) if count]
            elif change is None:  # a repeated iteration does not train again
                local.load_state_dict(model.state_dict())
                train_alone(local, inner, crew.rank, done)
                change = weights(model) - weights(local)
        except CollectiveError:
            crew.vote(False, holds=iteration.holds or founding)
    return model


if __name__ == "__main__":
    with coxless.join(timeout=TIMEOUT) as crew:
        model = train(crew)
    print(f"final test accuracy {accuracy(model):.3f}, norm of the weights {weights(model).norm():.5f}")
