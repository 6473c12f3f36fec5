"""Batches from workers: what a rank gets when a step is repeated, a sample cannot be read, or a worker dies."""

import gc
import os
import random
import signal
import socket
import time
from collections.abc import Callable
from multiprocessing import get_context
from pathlib import Path
from typing import Any

import numpy
import pytest
import torch
from torch.utils.data import get_worker_info

from coxless._internal.garbage import no_garbage_collection
from coxless.training import Batches, batch_at
from tests.impl.training.loops.datasets import BATCH, SAMPLES, Images, Numbers, step_at
from tests.project.tiers.polling import until

WORKERS = pytest.mark.parametrize("workers", [0, 1])


def numbers_at(position: int, index: int = 0, size: int = 1) -> list[int]:
    whole = batch_at(position, samples=SAMPLES, batch_size=BATCH)
    numbers: list[int] = whole.tensor_split(size)[index].tolist()
    return numbers


def error_of(batches: Batches, position: int) -> str:
    """What the rank is told instead of getting a batch."""
    try:
        batches(step_at(position))
    except (ValueError, RuntimeError) as error:
        return "\n".join([str(error), *getattr(error, "__notes__", [])])
    return ""


class Damaged(Numbers):
    """One of its samples cannot be read while a file is there."""

    def __init__(self, number: int, file: Path) -> None:
        super().__init__()
        self.number, self.file = number, file

    def __getitem__(self, number: int) -> torch.Tensor:
        if number == self.number and self.file.exists():
            raise ValueError("this is no image")
        return super().__getitem__(number)


@WORKERS
def test_a_sample_that_cannot_be_read_is_named_and_what_comes_next_is_in_its_place(
    workers: int, tmp_path: Path
) -> None:
    damage = tmp_path / "damage"
    damage.touch()
    batches = Batches(Damaged(numbers_at(2)[3], damage), batch_size=BATCH, num_workers=workers)
    for position in (0, 1):
        assert batches(step_at(position)).tolist() == numbers_at(position)
    for _ in range(2):
        told = error_of(batches, 2)
        assert f"This was sample {numbers_at(2)[3]} of the dataset" in told
        assert "this is no image" in told.partition("\n")[0], "the first line is what the other ranks are told"
    damage.unlink()
    for position in (2, 3, 4):
        assert batches(step_at(position)).tolist() == numbers_at(position)


def test_a_damaged_sample_that_another_rank_would_get_now_is_no_error_here(tmp_path: Path) -> None:
    damage = tmp_path / "damage"
    damage.touch()
    batches = Batches(Damaged(numbers_at(1)[-1], damage), batch_size=BATCH, num_workers=1)
    assert batches(step_at(0)).tolist() == numbers_at(0)
    assert batches(step_at(1, 0, 2)).tolist() == numbers_at(1, 0, 2)


@WORKERS
def test_random_numbers_in_the_dataset_depend_on_the_position_and_the_rank(workers: int) -> None:
    batches = Batches(Images(), batch_size=BATCH, num_workers=workers)
    first, other, again = (batches(step_at(*place))["random"] for place in [(0, 0, 2), (1, 0, 2), (0, 0, 2)])
    assert torch.equal(first, again)
    assert not (first == other).any()
    assert not (first == batches(step_at(0, 1, 2))["random"]).any(), "another rank draws other numbers"
    assert torch.equal(first, Batches(Images(), batch_size=BATCH)(step_at(0, 0, 2))["random"])
    assert not (first == Batches(Images(), batch_size=BATCH, seed=1)(step_at(0, 0, 2))["random"]).any()


@pytest.mark.parametrize("kind", [numpy.random.MT19937, numpy.random.PCG64])
def test_the_program_draws_the_same_numbers_with_a_dataset_as_without(
    kind: Callable[[int], Any], tmp_path: Path
) -> None:
    shared: Any = numpy.random  # its types do not know all of it

    def numbers(between: Callable[[], object]) -> list[float]:
        torch.manual_seed(1)
        random.seed(1)
        shared.set_bit_generator(kind(1))
        drawn = []
        for _ in range(3):
            drawn += [torch.rand(()).item(), random.random(), numpy.random.rand()]
            between()
        return drawn

    own = shared.get_bit_generator()
    damage = tmp_path / "damage"
    damage.touch()
    damaged = Damaged(numbers_at(0)[0], damage)
    try:
        without = numbers(lambda: None)
        assert numbers(lambda: Batches(Images(), batch_size=BATCH)(step_at(0))) == without
        assert numbers(lambda: error_of(Batches(damaged, batch_size=BATCH), 0)) == without
    finally:
        shared.set_bit_generator(own)


@WORKERS
def test_a_repeated_step_gets_what_the_loop_body_has_not_changed(workers: int) -> None:
    def popped(batch: dict[str, Any]) -> None:
        del batch["number"]

    def normalized(batch: dict[str, Any]) -> None:
        batch["random"].mul_(2)

    def differentiated(batch: dict[str, Any]) -> None:
        batch["random"].requires_grad_().sum().backward()

    def through_data(batch: dict[str, Any]) -> None:
        batch["random"].data.mul_(2)

    def through_numpy(batch: dict[str, Any]) -> None:
        batch["random"].numpy()[-1] += 1

    batches = Batches(Images(), batch_size=BATCH, num_workers=workers)
    for position, body in enumerate([popped, normalized, differentiated, through_data, through_numpy]):
        first = batches(step_at(position))
        expected = first["number"].clone(), first["random"].clone()
        body(first)
        again = batches(step_at(position))
        assert torch.equal(again["number"], expected[0])
        assert torch.equal(again["random"], expected[1])
        assert again["random"].grad is None


@pytest.mark.long
@pytest.mark.slow
def test_a_worker_that_is_killed_is_replaced_after_an_error() -> None:
    batches = Batches(Images(), batch_size=BATCH, num_workers=1, multiprocessing_context="fork")
    worker = int(batches(step_at(0))["worker"][0])

    def kill() -> None:
        os.kill(worker, signal.SIGKILL)
        time.sleep(30)  # the signal handler of torch ends this

    with pytest.raises(RuntimeError, match=f"worker .*{worker}.* killed by signal: Killed"):
        kill()
    # It may have sent two more batches before its end.
    position, told = next((position, told) for position in (1, 2, 3) if (told := error_of(batches, position)))
    assert "exited unexpectedly" in told
    batch = batches(step_at(position))
    assert batch["number"].tolist() == numbers_at(position)
    assert int(batch["worker"][0]) != worker


def all_kinds(samples: list[torch.Tensor]) -> dict[str, torch.Tensor]:
    tokens = torch.stack(samples)
    kinds = (torch.bool, torch.bfloat16, torch.complex64)
    return {str(kind): tokens.to(kind) for kind in kinds} | {
        "inputs": tokens[:-1],
        "targets": tokens[1:],
        "turned": tokens.repeat(3, 1).T,
        "scalar": tokens.sum(),
        "empty": torch.zeros(0, 3),
        "sparse": tokens.to_sparse(),
        "large": tokens.repeat(10_000),
    }


@pytest.mark.filterwarnings("ignore:Sparse invariant checks")
def test_small_tensors_come_without_shared_memory_and_as_they_were() -> None:
    here, sent = (Batches(Numbers(), batch_size=BATCH, collate_fn=all_kinds, num_workers=n)(step_at(0)) for n in (0, 1))
    torch.testing.assert_close(sent, here, rtol=0, atol=0, check_stride=True)
    assert sent["large"].is_shared()
    assert not sent["inputs"].is_shared()
    sent["inputs"][1] = -1
    assert sent["targets"][0] == -1, "they are views of one tensor"


def collecting(samples: list[torch.Tensor]) -> bool:
    gc.collect()
    return gc.isenabled()


@pytest.mark.usefixtures("loopback")
def test_a_worker_leaves_the_garbage_of_its_rank_alone() -> None:
    with no_garbage_collection():
        circle = [torch.distributed.ProcessGroupGloo(torch.distributed.HashStore(), 0, 1)]
        circle.append(circle)
        del circle
        options: Any = {"num_workers": 1, "multiprocessing_context": "fork", "timeout": 20}
        batches = Batches(Numbers(), batch_size=BATCH, collate_fn=collecting, **options)
    gc.collect()  # the workers of later tests may be those of torch
    assert gc.isenabled()
    assert batches(step_at(0)) is True


def test_a_worker_knows_the_dataset_of_the_user() -> None:
    def begin(number: int) -> None:
        info = get_worker_info()
        assert info is not None
        info.dataset.begun = number

    class Opened(Numbers):
        begun = -1

        def __getitem__(self, number: int) -> torch.Tensor:
            return torch.tensor(self.begun)

    batches = Batches(Opened(), batch_size=2, num_workers=1, worker_init_fn=begin, multiprocessing_context="fork")
    assert batches(step_at(0)).tolist() == [0, 0]


def rank_with_workers(connection: socket.socket, told: Any) -> None:
    """A rank that loads, and closes its connection to another one."""
    batches = Batches(Images(), batch_size=BATCH, num_workers=2)
    batches._ahead._results = None  # these workers are gone, and others start while there is a connection
    told.send([int(batches(step_at(position))["worker"][0]) for position in (0, 1)])
    connection.close()
    signal.pause()


@pytest.mark.processes
def test_the_workers_of_a_killed_rank_hold_no_connection_and_end() -> None:
    context = get_context("fork")
    with socket.create_server(("127.0.0.1", 0)) as server, socket.create_connection(server.getsockname()) as mine:
        its, _ = server.accept()
        hears, told = context.Pipe(duplex=False)
        rank = context.Process(target=rank_with_workers, args=(its, told))
        rank.start()
        its.close()
        try:
            workers = hears.recv()
            mine.settimeout(10)
            assert mine.recv(1) == b"", "it is closed, although the workers live"
        finally:
            rank.kill()
            rank.join()
        until(
            lambda: not any(Path(f"/proc/{worker}").exists() for worker in workers),
            "a worker has outlived its rank",
            seconds=4,  # torch's own workers take at least five seconds
        )
