"""Drives a rank of torchft in its own Python, so that its blocks take turns with those of the other methods."""

import json
import os
import subprocess
from pathlib import Path
from typing import Any

from bench.barriers.methods import LONG

ROOT = Path(__file__).parents[2]


class TorchftRank:
    """A process of `bench.barriers.with_torchft`. It times its iterations itself, so the pipe is not in the times."""

    def __init__(self, python: Path, method: str, rank: int, size: int, store: Any, tag: str) -> None:
        self._process = subprocess.Popen(
            [python, "-m", "bench.barriers.with_torchft", method, str(rank), str(size)],
            cwd=ROOT,
            env={"RUST_LOG": "warn", **os.environ},  # else it logs several lines a step
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        if rank == 0:
            store.set(f"{tag}:lighthouse", self._read())
        else:
            store.wait([f"{tag}:lighthouse"], LONG)  # all ranks import torch at once, which can take over 10 s
            print(store.get(f"{tag}:lighthouse").decode(), file=self._process.stdin, flush=True)

    def timed(self, iterations: range) -> list[float]:
        """Run these iterations, and return the seconds of each."""
        print(iterations.start, iterations.stop, file=self._process.stdin, flush=True)
        return list(json.loads(self._read()))

    def close(self) -> None:
        self._process.communicate()

    def _read(self) -> str:
        assert self._process.stdout is not None
        if not (line := self._process.stdout.readline()):
            raise RuntimeError(f"torchft's process has ended with {self._process.wait()}; its output is above")
        return str(line).strip()
