"""A save and a resharded resume of a sharded model, beside `torch.distributed.checkpoint` (DCP), in one run.

Two ranks of FSDP2 save an AdamW state with each system in turn. Then three ranks load each copy. coxless runs without a
crew here: these are the calls that its saver and its resume make. Its save includes the copy to host memory, and both
systems flush their files. The files are in the page cache when they are read.
"""

import gc
import json
import os
import shutil
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import click
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.checkpoint.state_dict import get_state_dict, set_state_dict
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from bench import command_line, print_and_save, provenance
from coxless.training.restart.host_copy import Memory
from coxless.training.sharded.checkpoints import ShardCheckpoints
from coxless.training.sharded.layout import Layout
from coxless.training.sharded.state import ShardedState

SYSTEMS = "coxless", "DCP"
RANKS = {"save": 2, "resume": 3}
_MIB = 2**20


def _resident(field: str) -> int:
    lines = Path("/proc/self/status").read_text().splitlines()
    return next(int(line.split()[1]) << 10 for line in lines if line.startswith(field))


class Rank:
    """One rank's model and optimizer, with both ways to save and to load them."""

    def __init__(self, folder: Path, layers: int, width: int) -> None:
        with torch.device("meta"):
            self.model = nn.Sequential(*(nn.Linear(width, width) for _ in range(layers)))
        mesh = init_device_mesh("cpu", (dist.get_world_size(),))
        for module in (*self.model, self.model):
            fully_shard(module, mesh=mesh)
        self.model.to_empty(device="cpu")
        self._folder, self._memory = folder, Memory()
        self.reset()
        self.train()

    def reset(self) -> None:
        """Make the weights and the optimizer those of a script that has just started."""
        for each in self.model.parameters():
            each.detach().to_local().fill_(0.0)
        self.optimizer = torch.optim.AdamW(self.model.parameters())
        self._state = ShardedState(
            Layout(self.model), dist.get_rank(), dist.get_world_size(), self.model, self.optimizer, None
        )

    def train(self) -> None:
        """Make one update, with a gradient for each weight that follows from its layer."""
        for number, each in enumerate(self.model.parameters()):
            each.grad = torch.full_like(each, number + 1)
        self.optimizer.step()
        self.optimizer.zero_grad()

    def total(self) -> float:
        """The sum of all weights and first moments in the replica."""
        tensors = [*self.model.parameters(), *(each["exp_avg"] for each in self.optimizer.state.values())]
        total = torch.stack([each.detach().to_local().sum(dtype=torch.float64) for each in tensors]).sum()
        dist.all_reduce(total)
        return float(total)

    @property
    def kept(self) -> int:
        """The bytes of the host copy that coxless keeps between its saves."""
        return self._memory.size

    def _checkpoints(self) -> ShardCheckpoints:
        return ShardCheckpoints(self._folder / "coxless", dist.get_rank(), dist.get_world_size())

    def save(self, system: str) -> None:
        if system == "coxless":
            self._checkpoints().write(self._memory.copy(self._state.state_dict())[0], self._state.structure().fixed)
        else:
            model, optimizer = get_state_dict(self.model, self.optimizer)
            dcp.save({"model": model, "optimizer": optimizer}, checkpoint_id=self._folder / system)

    def resume(self, system: str) -> None:
        if system == "coxless":
            (checkpoints := self._checkpoints()).held = self._state.held()
            self._state.load_state_dict(checkpoints.furthest(self._state.structure().fixed) or {})
        else:
            model, optimizer = get_state_dict(self.model, self.optimizer)
            dcp.load({"model": model, "optimizer": optimizer}, checkpoint_id=self._folder / system)
            set_state_dict(self.model, self.optimizer, model_state_dict=model, optim_state_dict=optimizer)


def _timed(work: Callable[[], None]) -> tuple[float, int]:
    """The seconds until all ranks are done, and this rank's peak memory."""
    gc.collect()
    dist.barrier()
    Path("/proc/self/clear_refs").write_text("5")  # resets the peak
    began = time.perf_counter()
    work()
    dist.barrier()
    return time.perf_counter() - began, _resident("VmHWM")


def _rank(rank: int, part: str, folder: Path, layers: int, width: int, rounds: int) -> None:
    torch.set_num_threads(1)
    dist.init_process_group("gloo", init_method=(folder / part).as_uri(), rank=rank, world_size=RANKS[part])
    own, rows = Rank(folder, layers, width), []
    trained, at_rest = own.total(), _resident("VmRSS")
    for number in range(rounds):
        for system in SYSTEMS[:: -1 if number % 2 else 1]:
            if part == "resume":
                own.reset()
            elif rank == 0:
                shutil.rmtree(folder / system, ignore_errors=True)
                os.sync()
            seconds, peak = _timed(lambda: getattr(own, part)(system))  # noqa: B023
            if abs(own.total() - trained) > 1e-9 * abs(trained):
                raise RuntimeError(f"{system} has not loaded the state that was saved")
            rows.append({"system": system, "seconds": seconds, "memory": peak - at_rest - own.kept * (system == "DCP")})
    (folder / f"{part}-{rank}.json").write_text(json.dumps(rows))
    dist.destroy_process_group()


def _table(folder: Path, gigabytes: float, width: int, rounds: int) -> Iterator[str]:
    layers = max(1, round(gigabytes * 1e9 / (12 * width * (width + 1))))
    size = 12 * layers * width * (width + 1)
    for part, ranks in RANKS.items():
        torch.multiprocessing.spawn(_rank, (part, folder, layers, width, rounds), ranks)
        results: list[Any] = [json.loads((folder / f"{part}-{rank}.json").read_text()) for rank in range(ranks)]
        seconds = [[row["seconds"] for row in results[0] if row["system"] == each] for each in SYSTEMS]
        ratios = [ours / theirs for ours, theirs in zip(*seconds, strict=True)]
        memory = [max(row["memory"] for rows in results for row in rows if row["system"] == each) for each in SYSTEMS]
        cells = [f"{size / 1e9:.2f} GB in {6 * layers} tensors", f"{part} on {ranks} ranks"]
        cells += [f"{statistics.median(each):.2f} s" for each in seconds]
        cells += [f"{statistics.median(ratios):.2f} ({min(ratios):.2f} to {max(ratios):.2f})"]
        cells += [f"{each / _MIB:.0f} MiB" for each in (size / ranks, *memory)]
        yield f"| {' | '.join(cells)} |"


@click.command(help=__doc__)
@click.option(
    "--state",
    "states",
    type=(float, int),
    multiple=True,
    default=[(4.0, 4096), (0.2, 256)],
    metavar="GB WIDTH",
    help="The size of the state, and the width of its layers.",
)
@click.option("--rounds", type=click.IntRange(1), default=5, show_default=True)
@click.option("--out", type=click.Path(path_type=Path, file_okay=False), default=Path("out/bench"), show_default=True)
def main(states: tuple[tuple[float, int], ...], rounds: int, out: Path) -> None:
    def lines() -> Iterator[str]:
        yield f"{provenance(command_line('bench.checkpoints'))}.\n"
        yield f"Medians of {rounds} rounds, with the range of the paired ratios. Memory is the highest peak of a rank,"
        yield "above what it holds between two steps of its training.\n"
        yield "| state | task | coxless | DCP | ratio | a rank's shard | memory, coxless | memory, DCP |"
        yield "|---" * 8 + "|"
        for gigabytes, width in states:
            with tempfile.TemporaryDirectory(prefix="coxless-bench-") as folder:
                yield from _table(Path(folder), gigabytes, width, rounds)

    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo")
    print_and_save(lines(), out / "checkpoints.md")


if __name__ == "__main__":
    main()
