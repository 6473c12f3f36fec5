"""Every sample counts once in each pass, while ranks are killed, leave and join."""

import json
import os
import signal
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from multiprocessing import connection, get_context
from pathlib import Path
from typing import Any

import pytest
import torch
import torch._dynamo  # the first optimizer would import it, on each rank

import coxless
from coxless.launcher.dead_marks import mark_dead
from coxless.training import Batches, DataParallel, Step
from tests.impl.crews import QUICK
from tests.impl.training.loops.datasets import BATCH, SAMPLES, Numbers
from tests.impl.training.ranks import build

RANKS, PASSES = 3, 12
ENDS = ("bucket", "leave", "averaged", "decided", "applied", "leave", "begun", "bucket", "leave", "averaged")
"""How a rank ends, one after the other: it leaves, or it is killed at this event."""
LONG = 60.0


class Log:
    """What a rank has loaded, and what it has applied. A line is in the file once it is written, whatever follows."""

    def __init__(self, path: Path) -> None:
        self._file = path.open("ab", buffering=0)

    def write(self, **line: object) -> None:
        self._file.write(json.dumps(line).encode() + b"\n")


def rank(address: str, folder: Path, number: int, life: int) -> None:
    """One life of a rank. It is over when it is the turn of this rank to end, or all updates are made."""
    torch.set_num_threads(1)
    os.environ |= {"COXLESS_MEMBER_FILE": str(folder / f"{number}.members"), "GLOO_SOCKET_IFNAME": "lo"}
    log = Log(folder / f"{number}.{life}.jsonl")
    model, optimizer = build(seed=0)
    batches = Batches(Numbers(), batch_size=BATCH, num_workers=1, multiprocessing_context="fork")
    end = ""  # how this life ends, once it is time

    def observe(name: str, iteration: Any, details: Any) -> None:
        if name == "applied":
            log.write(position=details["position"] - 1, iteration=iteration.number - 1)
        if name == end:
            os.kill(os.getpid(), signal.SIGKILL)

    with coxless.join(address, rank=number, world_size=RANKS, **QUICK) as crew:
        trainer = DataParallel(crew, model, optimizer, observer=observe)
        (folder / f"{number}.{life}.joins").touch()
        for step in trainer.steps(batches.steps(PASSES)):
            numbers = batches(step)
            log.write(iteration=step.iteration.number, numbers=numbers.tolist())
            ended = sum(member.number - 1 for member in step.iteration.participants)
            if step.size < RANKS:
                await_joining(folder, step)
            elif ended < len(ENDS) and ended % RANKS == number:
                end = ENDS[ended]
                if end == "leave":
                    crew.leave()
                    return
                observe("begun", step.iteration, {})
            model(numbers[:, None].expand(-1, 6).float()).square().mean().backward()


def await_joining(folder: Path, step: Step) -> None:
    """Let the training go on slowly, and only once the missing rank has been started again."""
    (missing,) = set(range(RANKS)) - {member.rank for member in step.iteration.participants}
    deadline = time.monotonic() + LONG
    lives = len(list(folder.glob(f"{missing}.*.jsonl")))
    while time.monotonic() < deadline and not (folder / f"{missing}.{lives}.joins").exists():
        time.sleep(0.01)
    time.sleep(0.05)  # or they could be done before it takes part


@contextmanager
def started(address: str, folder: Path) -> Iterator[Any]:
    """A function that starts a rank. The ranks do not outlive the block."""
    context = get_context("forkserver")  # which has the imports behind it: a rank starts in no time
    context.set_forkserver_preload([__name__])
    processes = []

    def start(number: int, life: int) -> Any:
        (folder / f"{number}.{life}.jsonl").touch()  # from now on the others wait for it, however long it imports
        process = context.Process(target=rank, args=(address, folder, number, life))
        process.start()
        processes.append(process)
        return process

    try:
        yield start
    finally:
        for process in processes:
            process.kill()
            process.join(10)


@pytest.mark.long
@pytest.mark.processes
def test_every_sample_counts_once_in_each_pass_while_ten_ranks_end_and_come_back(address: str, tmp_path: Path) -> None:
    store = coxless.connect(address)
    codes: list[int] = []
    with started(address, tmp_path) as start:
        running = {start(number, 1): (number, 1) for number in range(RANKS)}
        while running:
            ended = connection.wait([process.sentinel for process in running], LONG)
            assert ended, "a rank hangs"
            for process in [process for process in running if process.sentinel in ended]:
                number, life = running.pop(process)
                process.join()
                codes.append(process.exitcode)
                if len(codes) <= len(ENDS):
                    mark_dead(store, (tmp_path / f"{number}.members").read_text().split())
                    running[start(number, life + 1)] = (number, life + 1)
    kills = len(ENDS) - ENDS.count("leave")
    assert Counter(codes) == {-signal.SIGKILL: kills, 0: ENDS.count("leave") + RANKS}

    lines = [json.loads(line) for file in tmp_path.glob("*.jsonl") for line in file.read_text().splitlines()]
    committed = {(line["position"], line["iteration"]) for line in lines if "position" in line}
    steps = Batches(Numbers(), batch_size=BATCH).steps(PASSES)
    assert sorted(position for position, _ in committed) == list(range(steps)), "all agree on the attempt that counts"
    counts = {iteration for _, iteration in committed}
    visits = Counter(number for line in lines if line["iteration"] in counts for number in line.get("numbers", []))
    assert visits == dict.fromkeys(range(SAMPLES), PASSES)
