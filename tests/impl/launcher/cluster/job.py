"""A training job for the test hosts, and what it has done on each."""

from itertools import pairwise
from typing import NamedTuple

from tests.impl.launcher.cluster.hosts import Cluster, Host

SCRIPT = """
import os, socket, time
import coxless
import torch
from coxless.training import DataParallel

torch.manual_seed(0)
model = torch.nn.Linear(4, 1)
with coxless.join_from_env() as crew, open(socket.gethostname() + ".steps", "a", buffering=1) as steps:
    trainer = DataParallel(crew, model, torch.optim.SGD(model.parameters(), lr=0.01))
    for step in trainer.steps(int(os.environ.get("STEPS", 10**6))):
        print(step.position, step.size, os.environ["RANK"], os.getpid(), file=steps)
        model(torch.ones(4)).square().sum().backward()
        time.sleep(0.05)
print("trained", model.weight.tolist())
"""


class Step(NamedTuple):
    position: int
    size: int
    rank: int
    pid: int


def install(cluster: Cluster) -> None:
    """Write `train.py`. It trains for ever, or for $STEPS steps."""
    (cluster.folder / "train.py").write_text(SCRIPT)


def steps(host: Host) -> list[Step]:
    """The steps that have begun on a host."""
    path = host.folder / f"{host.name}.steps"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [Step(*map(int, line.split())) for line in lines]


def train_on(cluster: Cluster, hosts: list[Host], count: int = 5) -> None:
    """Wait until each of these hosts has begun `count` further steps with as many participants as there are hosts."""
    before = {host: len(steps(host)) for host in hosts}
    cluster.until(
        lambda: all(sum(step.size == len(hosts) for step in steps(host)[before[host] :]) >= count for host in hosts),
        f"{[host.name for host in hosts]} train together",
    )


def never_went_back(host: Host, *others: Host) -> bool:
    """Whether no update was lost or skipped. A failed step is begun again, and the others may train before it joins."""
    positions = [step.position for step in steps(host)]
    elsewhere = {step.position for other in others for step in steps(other)}
    return all(old <= new and {*range(old + 1, new)} <= elsewhere for old, new in pairwise(positions))
