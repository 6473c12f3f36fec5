"""A small network learns scikit-learn's handwritten digits, on all ranks that are alive at the moment.

    coxless run --ranks 4 examples/digits/train.py
    TORCH_CPP_LOG_LEVEL=ERROR torchrun --nproc-per-node 4 examples/digits/train.py

Kill a rank while it runs: the others go on. `coxless run` restarts the rank, which then catches up and takes part.
"""

import argparse
import hashlib
import sys
from collections.abc import Callable
from dataclasses import dataclass
from datetime import timedelta

# Import coxless before torch. Otherwise torch logs every wait that times out, with a stack trace and host name lookups.
import coxless
from coxless.training import DataParallel, Step, batch_at
from coxless.training.trainer import Observer

import torch
from sklearn.datasets import load_digits
from torch import Tensor, nn

BATCH = 64  # samples of one update, over all ranks together
HELD_OUT = 360  # of the 1797 images, for the test


@dataclass(frozen=True)
class Result:
    """What a rank reports at the end of the training."""

    iteration: int
    position: int
    accuracy: float
    weights: str
    """A digest of every bit of the model."""


def data() -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """Return the training images and labels, and then the test images and labels."""
    images, labels = load_digits(return_X_y=True)
    x, y = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(labels)
    order = torch.randperm(len(x), generator=torch.Generator().manual_seed(0))
    test, rest = order[:HELD_OUT], order[HELD_OUT:]
    return x[rest], y[rest], x[test], y[test]


def build() -> tuple[nn.Module, torch.optim.Optimizer]:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 128), nn.ReLU(), nn.Linear(128, 10))
    return model, torch.optim.Adam(model.parameters(), lr=3e-3)


def train(
    steps: int,
    *,
    min_ranks: int = 1,
    heartbeat_timeout: timedelta = timedelta(seconds=30),
    observer: Observer | None = None,
    before_step: Callable[[Step], None] = lambda step: None,
) -> tuple[nn.Module, Result]:
    """Train the digit classifier as one rank of a job (`RANK` in the environment), and return the model and results.

    `observer` is called on each event of the trainer and `before_step` before each step, to log or to inject faults.
    """
    torch.set_num_threads(1)
    x, y, test_x, test_y = data()
    model, optimizer = build()
    with coxless.join_from_env(min_ranks=min_ranks, heartbeat_timeout=heartbeat_timeout) as crew:
        trainer = DataParallel(crew, model, optimizer, bucket_bytes=16 << 10, observer=observer)
        for step in trainer.steps(steps):
            before_step(step)
            # The batch depends only on the position. The shards together are the batch, for any number of participants.
            rows = step.shard(batch_at(step.position, samples=len(x), batch_size=BATCH))
            nn.functional.cross_entropy(model(x[rows]), y[rows]).backward()
            # Now the trainer averages the gradients. Then the crew agrees on the next iteration. After that the
            # optimizer steps.
        assert crew.iteration is not None
        number = crew.iteration.number
    return model, Result(number, trainer.position, accuracy(model, test_x, test_y), digest(model))


def accuracy(model: nn.Module, x: Tensor, y: Tensor) -> float:
    """Return the share of the images whose label is predicted correctly."""
    with torch.no_grad():
        return float((model(x).argmax(dim=1) == y).double().mean())


def digest(model: nn.Module) -> str:
    """Return a hash of the model's weights, which differs if any bit does."""
    return hashlib.sha256(b"".join(tensor.numpy().tobytes() for tensor in model.state_dict().values())).hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser(description="Train on scikit-learn's digits as one rank of a crew.")
    parser.add_argument("--steps", type=int, default=300, help="the number of updates to train")
    parser.add_argument("--min-ranks", type=int, default=1, help="train only while at least this many ranks take part")
    arguments = parser.parse_args()
    _, result = train(arguments.steps, min_ranks=arguments.min_ranks)
    # One write for the whole line. torchrun runs its ranks unbuffered, so print would write the newline separately,
    # and the lines of two ranks could be mixed.
    sys.stdout.write(
        f"iteration {result.iteration}: {result.accuracy:.1%} of the test images are read, "
        f"weights {result.weights[:12]}\n"
    )


if __name__ == "__main__":
    main()
