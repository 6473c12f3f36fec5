"""Runs the scripts on GPUs: under `coxless run`, or without coxless for a reference."""

import json
import os
import socket
import subprocess
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil
import pytest
import torch

from coxless.stores.server import start_server
from tests.gpu import stand_in

ROOT = Path(__file__).parents[2]
SCRIPTS = Path(__file__).parent / "scripts"
DDP_AND_FSDP2 = {"MODELS": "ddp ddp-fp16 fsdp2 fsdp2-bf16"}
"""For loop.py."""
PATIENCE = 600
"""Seconds after which a job counts as hung."""


@dataclass(frozen=True, repr=False)
class Outcome:
    code: int
    log: str
    events: list
    results: dict
    """What each rank has passed to `report`."""
    counters: dict
    """By rank and step, the counts of device allocations and synchronizations so far."""

    def cost_of(self, rank, step):
        """The counts from the beginning of this step to that of the next."""
        before, after = self.counters[rank][step], self.counters[rank][step + 1]
        return {name: after[name] - before[name] for name in before}

    def told(self, event, name):
        """This field of each such event."""
        return [each[name] for each in self.events if each["event"] == event]


@dataclass(frozen=True, repr=False)
class Gpus:
    """A machine with GPUs. In its methods, keywords are environment variables of the script."""

    python: str
    count: int
    libraries: Path | None
    """Those of the stand-in. None with real GPUs."""
    folder: Path
    """The working directory of its jobs."""
    references: dict = field(default_factory=dict)

    def at(self, folder):
        folder.mkdir(exist_ok=True)
        return replace(self, folder=folder)

    def need(self, count):
        if self.count < count:
            pytest.skip(f"it needs {count} GPUs")

    def need_stand_in(self):
        if self.libraries is None:
            pytest.skip("it needs the stand-in")

    def run(self, script, ranks, *flags, **variables):
        """One launch of `coxless run`."""
        self.need(ranks)
        command = ["-m", "coxless", "run", "--ranks", ranks, "--events", "events.jsonl", *flags, SCRIPTS / script]
        return self._execute(command, [variables])

    def run_replicas(self, script, replicas, ranks, *flags, **variables):
        """One launch of `coxless run --sharded` for each replica, with GPUs of its own."""
        self.need(replicas * ranks)
        visible = self.environment().get("CUDA_VISIBLE_DEVICES")
        devices = visible.split(",") if visible else list(map(str, range(self.count)))
        with start_server() as store:
            job = ["--sharded", "--store", store.address, "--run-id", "job", "--nnodes", replicas, *flags]
            command = ["-m", "coxless", "run", *job, "--ranks", ranks, "--events", "events.jsonl", SCRIPTS / script]
            own = [",".join(devices[each * ranks : (each + 1) * ranks]) for each in range(replicas)]
            each_replica = [{"PET_NODE_RANK": at, "CUDA_VISIBLE_DEVICES": each} for at, each in enumerate(own)]
            return self._execute(command, [variables | each for each in each_replica])

    def run_plain(self, script, ranks=1, **variables):
        """The results of `reference`."""
        return self.reference(script, ranks, **variables).results

    def reference(self, script, ranks=1, **variables):
        """A run without coxless, with the variables of torchrun. It has to succeed, and all tests share it."""
        self.need(ranks)
        if (key := (script, ranks, *sorted(variables.items()))) in self.references:
            return self.references[key]
        with socket.socket() as reserved:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserved.getsockname()[1], "UNMODIFIED": 1}
            variables |= {"WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks, "GROUP_RANK": 0, "TORCHELASTIC_RUN_ID": "-"}
            each_rank = [variables | {"RANK": rank, "LOCAL_RANK": rank} for rank in range(ranks)]
            outcome = self._execute([SCRIPTS / script], each_rank)
        assert (outcome.code, len(outcome.results)) == (0, ranks), "the script fails without coxless"
        self.references[key] = outcome
        return outcome

    def environment(self, **variables):
        paths = [variables.pop("PYTHONPATH", None), ROOT / "impl", ROOT / "model", ROOT / "traces"]
        own = {"PYTHONPATH": os.pathsep.join(str(each) for each in paths if each), "OMP_NUM_THREADS": 1}
        own |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": 1}
        own |= {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "XDG_CACHE_HOME": self.folder}  # the latter for NCCL's dumps
        if self.libraries:
            own |= stand_in.variables(self.libraries, self.folder / "machine")
        return os.environ | {name: str(value) for name, value in (own | variables).items()}

    def _execute(self, arguments, each_process):
        log, events = self.folder / "log.txt", self.folder / "events.jsonl"
        events.write_text("")
        for old in self.folder.glob("result-*.pt"):
            old.unlink()
        with log.open("w") as file:
            options = {"cwd": self.folder, "stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            options["start_new_session"] = True  # Ctrl-C is for pytest, which then ends the job
            command = [self.python, *map(str, arguments)]
            processes = [psutil.Popen(command, env=self.environment(**each), **options) for each in each_process]
        (self.folder / "launcher.pid").write_text(str(processes[0].pid))
        try:
            code = _wait(processes)
        finally:
            _kill(processes)
            print(f"$ {' '.join(command)}\n{log.read_text(errors='replace')}")  # pytest shows it after a failure
        saved = {int(each.stem.removeprefix("result-")): torch.load(each) for each in self.folder.glob("result-*.pt")}
        return Outcome(
            code,
            log.read_text(errors="replace"),
            [json.loads(line) for line in events.read_text().splitlines()],
            {rank: results for rank, (results, _) in saved.items()},
            {rank: counters for rank, (_, counters) in saved.items()},
        )


def _wait(processes):
    """The exit code of the first process that fails, or 0."""
    deadline = time.monotonic() + PATIENCE
    while None in (codes := [each.poll() for each in processes]) and not any(codes):
        assert time.monotonic() < deadline, f"the job has not ended within {PATIENCE} s"
        time.sleep(0.1)
    return next(filter(None, codes), 0)


def _kill(processes):
    for process in processes:
        if process.poll() is None:
            for each in (process, *process.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            process.wait()


def assert_same_bits(results, reference):
    torch.testing.assert_close(results, reference, rtol=0, atol=0)
