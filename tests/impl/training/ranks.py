"""Ranks for the tests of training: threads with a crew that decides in memory, and something to train."""

import hashlib
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from datetime import timedelta
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import nn

import coxless
from coxless.runtime.config import Timing, World
from coxless.stores.torch_stores import fresh_clone
from coxless.training import Background, DataParallel, EpochGroup, Step, batch_at, open_group, shard

TIMEOUT = timedelta(seconds=20)
TIMING = Timing(*(timedelta(seconds=each) for each in (5, 10, 0.5, 20, 30)))
OVERHEAD = 2
"""The iterations of a loop that are no attempts: the one in which the ranks join, and the vote on its end."""
seeding = threading.Lock()  # the ranks are threads, and torch's default generator is one for all


class Member(NamedTuple):
    rank: int
    number: int
    nonce: str


@dataclass(frozen=True)
class Iteration:
    number: int
    epoch: str
    participants: tuple[Member, ...]
    index: int
    holders: tuple[bool, ...]
    committed: bool
    rejoined: bool


@dataclass
class Harbour:
    """Decides for all crews in one process: an iteration ends when every living member has voted."""

    store: Any
    size: int
    lock: threading.Condition = field(default_factory=threading.Condition)
    number: int = 0
    epochs: int = 0
    epoch: str = ""
    members: list[Member] = field(default_factory=list)
    votes: dict[Member, tuple[bool, bool]] = field(default_factory=dict)
    joining: list[Member] = field(default_factory=list)
    dead: set[Member] = field(default_factory=set)
    outcome: dict[int, tuple[str, list[Member], dict[Member, bool], bool]] = field(default_factory=dict)
    published: dict[str, str] = field(default_factory=dict)

    def settle(self) -> None:
        alive = [member for member in self.members if member not in self.dead]
        if any(member not in self.votes for member in alive) or (self.number == 0 and len(self.joining) < self.size):
            return
        if not alive and len(self.joining) < min(2, self.size):
            return
        steady = not self.joining and alive == self.members and all(ok for ok, _ in self.votes.values())
        committed = bool(alive) and all(self.votes[member][0] for member in alive)
        holds = {member: self.votes[member][1] for member in alive} | dict.fromkeys(self.joining, False)
        if not steady:
            self.epochs += 1
            self.epoch = f"epoch{self.epochs}"
        self.members = sorted(holds)
        self.number += 1
        self.votes, self.joining = {}, []
        self.outcome[self.number] = (self.epoch, list(self.members), holds, committed)
        self.lock.notify_all()

    def kill(self, member: Member) -> None:
        with self.lock:
            self.dead.add(member)
            self.settle()


class Crew:
    run_id, timing = "test", TIMING

    def __init__(self, harbour: Harbour, rank: int, number: int = 1) -> None:
        self.harbour, self.world = harbour, World(rank, max(harbour.size, rank + 1), 1)
        self.waits: list[float] = []
        self.store = fresh_clone(harbour.store)
        self.member = Member(rank, number, "x")
        with harbour.lock:
            harbour.joining.append(self.member)
            harbour.lock.notify_all()
            before = harbour.number
            harbour.settle()
        self.iteration = self._await(before, rejoined=True)

    def _await(self, number: int, rejoined: bool) -> Iteration:
        harbour = self.harbour
        with harbour.lock:
            assert harbour.lock.wait_for(
                lambda: any(n > number and self.member in o[1] for n, o in harbour.outcome.items()), 30
            )
            number = min(n for n, o in harbour.outcome.items() if n > number and self.member in o[1])
            epoch, members, holds, committed = harbour.outcome[number]
        index = members.index(self.member)
        return Iteration(number, epoch, tuple(members), index, tuple(holds[m] for m in members), committed, rejoined)

    def advance(self, ok: bool = True, holds: bool | None = None) -> Iteration:
        with self.harbour.lock:
            self.harbour.votes[self.member] = (ok, bool(holds))
            self.harbour.settle()
        self.iteration = self._await(self.iteration.number, rejoined=False)
        return self.iteration

    def trouble(self) -> str | None:
        harbour = self.harbour
        with harbour.lock:
            gone = [member for member in self.iteration.participants if member in harbour.dead]
            if gone:
                return f"{gone[0]} is dead"
            failed = [member for member, (ok, _) in harbour.votes.items() if not ok]
            return f"{failed[0]} voted failed" if failed else None

    def waited(self, seconds: float) -> None:
        self.waits.append(seconds)

    def publish(self, name: str, value: str) -> None:
        self.harbour.published[name] = value

    def published(self, name: str) -> str | None:
        return self.harbour.published.get(name)

    def await_return(self, ranks: Any, timeout: timedelta) -> frozenset[int]:
        return frozenset(ranks)

    send_heartbeat = expect_no_update = before_leave = lambda *_: None


def break_connection(trainer: DataParallel) -> None:
    """The next collective of this rank fails."""
    trainer._driver.participants.group.close()


def leave(trainer: DataParallel) -> None:
    """What a real crew has its trainer do at the end of its `with` block."""
    trainer._driver.close(None)


class Killed(BaseException):
    """Ends a rank of a test where it stands."""


def together(bodies: list[Callable[[], object]], timeout: float = 60) -> list[Any]:
    """Runs each body on a thread of its own; returns what they returned, or the error that they raised."""
    results: list[Any] = [None] * len(bodies)

    def run(number: int) -> None:
        try:
            results[number] = bodies[number]()
        except BaseException as error:  # noqa: BLE001
            results[number] = error.with_traceback(None)

    threads = [threading.Thread(target=run, args=(number,), daemon=True) for number in range(len(bodies))]
    for thread in threads:
        thread.start()
    deadline = time.monotonic() + timeout
    for thread in threads:
        thread.join(max(0, deadline - time.monotonic()))
        assert not thread.is_alive(), "a rank hangs"
    return results


def on_ranks(store: Any, body: Callable[[int, Crew], Any], size: int = 2) -> list[Any]:
    """What `body(rank, crew)` returns or raises on each rank of a new job."""
    harbour = Harbour(store, size)
    return together([partial(lambda rank: body(rank, Crew(harbour, rank)), rank) for rank in range(size)])


def with_groups(store: Any, size: int, body: Callable[[EpochGroup], object], **options: Any) -> list[Any]:
    def rank(index: int) -> object:
        settings: dict[str, Any] = {"watch": lambda: None, "background": Background(), "timeout": TIMEOUT} | options
        return body(open_group(store, "e", index, size, **settings))

    return together([partial(rank, index) for index in range(size)])


def digest(model: nn.Module) -> str:
    return hashlib.sha256(b"".join(p.detach().numpy().tobytes() for p in model.state_dict().values())).hexdigest()


SAMPLES, BATCH = 40, 12
torch.manual_seed(5)
X, Y = torch.randn(SAMPLES, 6), torch.randn(SAMPLES, 2)


def build(seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    with seeding:
        torch.manual_seed(seed)
        model = nn.Sequential(nn.Linear(6, 8), nn.ReLU(), nn.Linear(8, 2))
    return model, torch.optim.Adam(model.parameters(), lr=1e-2)


def build_with_sgd(seed: int) -> tuple[nn.Module, torch.optim.Optimizer]:
    """As `build`. Adam does not notice a gradient of the wrong size, and SGD does."""
    model, _ = build(seed)
    return model, torch.optim.SGD(model.parameters(), lr=0.5)


def rows_at(position: int) -> torch.Tensor:
    return batch_at(position, samples=SAMPLES, batch_size=BATCH)


def loss_of(model: nn.Module, rows: torch.Tensor) -> torch.Tensor:
    return nn.functional.mse_loss(model(X[rows]), Y[rows])


def plainly_trained(
    model: nn.Module, optimizer: torch.optim.Optimizer, batches: Iterable[torch.Tensor], loss: Any = loss_of
) -> nn.Module:
    """The model after one update for each batch of rows, without coxless."""
    for rows in batches:
        optimizer.zero_grad()
        loss(model, rows).backward()
        optimizer.step()
    return model


@dataclass
class Run:
    trainer: DataParallel
    history: list[tuple[int, int, int]] = field(default_factory=list)  # position, participants, iteration, as committed


def train(
    harbour: Harbour, rank: int, total: int, *, number: int = 1, at: Callable[[str, Any, Crew], None] | None = None
) -> Run:
    crew = Crew(harbour, rank, number)
    model, optimizer = build(seed=100 * number + rank)  # all different: the state has to come from one of them
    sizes: dict[int, tuple[int, int]] = {}

    def observe(name: str, iteration: Any, details: Any) -> None:
        if name == "applied":
            run.history.append((details["position"] - 1, *sizes[iteration.number - 1]))
        if at is not None:
            at(name, iteration, crew)

    trainer = DataParallel(crew, model, optimizer, timeout=TIMEOUT, bucket_bytes=128, observer=observe)
    run = Run(trainer)
    for step in trainer.steps(total):
        sizes[step.iteration.number] = (step.size, step.iteration.number)
        loss_of(model, step.shard(rows_at(step.position))).backward()
    return run


def alone(history: list[tuple[int, int, int]], seed: int) -> nn.Module:
    """One process over the same committed positions and numbers of participants."""
    model, optimizer = build(seed)
    for position, size, _ in history:
        optimizer.zero_grad()
        batch = batch_at(position, samples=SAMPLES, batch_size=BATCH)
        for index in range(size):
            rows = shard(batch, index, size)
            (loss_of(model, rows) * len(rows) / len(batch)).backward()
        optimizer.step()
    return model


def same_as(reference: nn.Module, models: list[nn.Module]) -> None:
    """All have the same bits, which are those of the reference up to rounding."""
    assert len(set(map(digest, models))) == 1
    for mine, theirs in zip(models[0].parameters(), reference.parameters(), strict=True):
        torch.testing.assert_close(mine, theirs, rtol=1e-4, atol=1e-5)


def assert_same_weights(runs: list[Run], total: int, seed: int) -> None:
    longest = max((run.history for run in runs), key=len)
    assert [position for position, *_ in longest] == list(range(total))
    same_as(alone(longest, seed), [run.trainer.model for run in runs])


@dataclass
class Rank:
    """One rank of a real crew, whose trainer notes each update that is made."""

    crew: coxless.Crew
    model: nn.Module = field(init=False)
    options: dict[str, Any] = field(default_factory=dict)
    trainer: DataParallel = field(init=False)
    applied: list[tuple[int, int, int]] = field(default_factory=list)
    at: Callable[[str, Any, Rank], None] = lambda name, iteration, rank: None

    def __post_init__(self) -> None:
        self.model, self.optimizer = build(seed=self.crew.rank)
        self.trainer = DataParallel(self.crew, self.model, self.optimizer, observer=self.observe, **self.options)

    def observe(self, name: str, iteration: Any, details: Any) -> None:
        if name == "applied":
            self.applied.append((details["position"] - 1, self.size, iteration.number - 1))
        self.at(name, iteration, self)

    def train(self, total: int, *, stop_before: int | None = None) -> None:
        for step in self.trainer.steps(total):
            if step.position == stop_before:
                return
            self.learn(step)

    def learn(self, step: Step) -> None:
        self.size = step.size
        loss_of(self.model, step.shard(rows_at(step.position))).backward()

    def check(self, total: int) -> str:
        assert [position for position, *_ in self.applied] == list(range(total))
        return digest(self.model)


def same_as_alone(ranks: list[Rank], total: int) -> None:
    """The weights are those of one process that makes the same updates, from the first state of rank 0."""
    for rank in ranks:
        rank.check(total)
    same_as(alone(ranks[0].applied, seed=0), [rank.model for rank in ranks])
