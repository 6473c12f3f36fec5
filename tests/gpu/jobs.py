"""Runs the scripts on GPUs: under `coxless run`, or without coxless for a reference."""

import json
import math
import os
import resource
import signal
import socket
import subprocess
import sys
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
STATES = ("inferred", "explicit") if sys.version_info >= (3, 15) else ("explicit",)
"""The modes of savepoints that this Python supports. A job takes the first, unless its test names one."""
STAND_IN_PATIENCE, GPU_PATIENCE = 600, 100
"""Seconds after which a job counts as hung."""


def shares_job(name, seconds):
    """The mark of tests that share a job, and so a worker. seconds: a guess for a GPU, to start long jobs first."""
    return pytest.mark.xdist_group(name, seconds=seconds)


@dataclass(frozen=True, repr=False)
class Outcome:
    code: int
    log: str
    events: list
    results: dict
    """What each rank has passed to `report`."""
    counters: dict
    """By rank and step, the counts of device allocations and synchronizations so far."""
    notes: list
    """What all processes have passed to `note`, in order, also those that were killed."""

    def cost_of(self, rank, step):
        """The counts from the beginning of this step to that of the next."""
        before, after = self.counters[rank][step], self.counters[rank][step + 1]
        return {name: after[name] - before[name] for name in before}

    def told(self, event, name):
        """This field of each such event."""
        return [each[name] for each in self.events if each["event"] == event]

    def noted(self, what):
        return [each for each in self.notes if each["what"] == what]


@dataclass(frozen=True, repr=False)
class Gpus:
    """A machine with GPUs. In its methods, keywords are environment variables of the script.

    A job with more ranks than GPUs shares them: see `set_up` in scripts/workload.py.
    """

    python: str
    count: int
    libraries: Path | None
    """Those of the stand-in. None with real GPUs."""
    folder: Path
    """The working directory of its jobs."""
    logs: Path
    """Gets the log of each job."""
    patience: float = GPU_PATIENCE
    end: float = math.inf
    """The time, by `time.time`, at which the whole run has to be over."""
    references: dict = field(default_factory=dict)

    def at(self, folder):
        folder.mkdir(exist_ok=True)
        return replace(self, folder=folder)

    def for_long_jobs(self):
        return replace(self, patience=1.8 * self.patience)

    def need(self, count):
        """For a job in which a process uses two devices."""
        if self.count < count:
            pytest.skip(f"a process uses two devices, so it needs {count} GPUs")

    def need_stand_in(self):
        """A fixture's guard. Its tests also need the mark `stand_in`, which deselects them on real GPUs."""
        if self.libraries is None:
            pytest.skip("it needs the stand-in")

    def run(self, script, ranks, *flags, **variables):
        """One launch of `coxless run`."""
        if {"--savepoints", "--savepoint-every"} & set(flags) and "--state" not in flags:
            flags += ("--state", STATES[0])
        command = ["-m", "coxless", "run", "--ranks", ranks, "--events", "events.jsonl", *flags, SCRIPTS / script]
        return self._execute(command, [variables | self._sharing(ranks)])

    def run_replicas(self, script, replicas, ranks, *flags, **variables):
        """One launch of `coxless run --sharded` for each replica, with GPUs of its own if there are enough."""
        variables |= self._sharing(replicas * ranks)
        visible = self.environment().get("CUDA_VISIBLE_DEVICES")
        devices = visible.split(",") if visible else list(map(str, range(self.count)))
        with start_server() as store:
            job = ["--sharded", "--store", store.address, "--run-id", "job", "--nnodes", replicas, *flags]
            command = ["-m", "coxless", "run", *job, "--ranks", ranks, "--events", "events.jsonl", SCRIPTS / script]
            each_replica = [variables | {"PET_NODE_RANK": at} for at in range(replicas)]
            if replicas * ranks <= self.count:
                for at, each in enumerate(each_replica):
                    each["CUDA_VISIBLE_DEVICES"] = ",".join(devices[at * ranks : (at + 1) * ranks])
            return self._execute(command, each_replica)

    def run_plain(self, script, ranks=1, **variables):
        """The results of `reference`."""
        return self.reference(script, ranks, **variables).results

    def reference(self, script, ranks=1, **variables):
        """A run without coxless, with the variables of torchrun. It has to succeed, and all tests share it."""
        if (key := (script, ranks, *sorted(variables.items()))) in self.references:
            return self.references[key]
        with socket.socket() as reserved:
            reserved.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            reserved.bind(("127.0.0.1", 0))
            variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserved.getsockname()[1], "UNMODIFIED": 1}
            variables |= {"WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks, "GROUP_RANK": 0, "TORCHELASTIC_RUN_ID": "-"}
            variables |= self._sharing(ranks)
            each_rank = [variables | {"RANK": rank, "LOCAL_RANK": rank} for rank in range(ranks)]
            outcome = self._execute([SCRIPTS / script], each_rank)
        assert (outcome.code, len(outcome.results)) == (0, ranks), "the script fails without coxless"
        self.references[key] = outcome
        return outcome

    def environment(self, **variables):
        inherited = [Path(each).absolute() for each in os.environ.get("PYTHONPATH", "").split(os.pathsep) if each]
        paths = [variables.pop("PYTHONPATH", None), *(ROOT / each for each in ("impl", "model", "traces")), *inherited]
        own = {"PYTHONPATH": os.pathsep.join(str(each) for each in paths if each), "OMP_NUM_THREADS": 1}
        own |= {"GLOO_SOCKET_IFNAME": "lo", "NCCL_SOCKET_IFNAME": "lo", "HF_HUB_OFFLINE": 1}
        own |= {"CUBLAS_WORKSPACE_CONFIG": ":4096:8", "XDG_CACHE_HOME": self.folder}  # the latter for NCCL's dumps
        own |= {"TORCHINDUCTOR_CACHE_DIR": self.folder / "inductor", "TORCHINDUCTOR_COMPILE_THREADS": 1}
        own |= {"PYTHONFAULTHANDLER": 1}
        if self.libraries:
            own |= stand_in.variables(self.libraries, self.folder / "machine")
        return os.environ | {name: str(value) for name, value in (own | variables).items()}

    def _sharing(self, ranks):
        return {"SHARED_GPUS": self.count, "NCCL_IB_DISABLE": 1} if ranks > self.count else {}

    def _execute(self, arguments, each_process):
        log, events, notes = (self.folder / each for each in ("log.txt", "events.jsonl", "notes.jsonl"))
        began = time.time()
        assert began < self.end, "the run has no time left for this job"
        events.write_text("")
        notes.write_text("")
        for old in self.folder.glob("result-*.pt"):
            old.unlink()
        with log.open("w") as file:
            options = {"cwd": self.folder, "stdin": subprocess.DEVNULL, "stdout": file, "stderr": file}
            options["start_new_session"] = True  # Ctrl-C is for pytest, which then ends the job
            command = [self.python, *map(str, arguments)]
            processes = [psutil.Popen(command, env=self.environment(**each), **options) for each in each_process]
        (self.folder / "launcher.pid").write_text(str(processes[0].pid))
        try:
            code = _wait(processes, min(self.patience, self.end - began))
        finally:
            _kill(processes)
            told = f"$ {' '.join(command)}\n{each_process[0]}, {time.time() - began:.0f} s\n"
            told += log.read_text(errors="replace")
            print(told)  # pytest shows it after a failure
            self.logs.mkdir(parents=True, exist_ok=True)
            with (self.logs / f"{self.folder.name}.txt").open("a") as file:
                print(told, events.read_text(), notes.read_text(), sep="\n", file=file)
        saved = {int(each.stem.removeprefix("result-")): torch.load(each) for each in self.folder.glob("result-*.pt")}
        return Outcome(
            code,
            log.read_text(errors="replace"),
            [json.loads(line) for line in events.read_text().splitlines()],
            {rank: results for rank, (results, _) in saved.items()},
            {rank: counters for rank, (_, counters) in saved.items()},
            [json.loads(line) for line in notes.read_text().splitlines()],
        )


def _wait(processes, seconds):
    """The exit code of the first process that fails, or 0."""
    deadline = time.monotonic() + seconds
    while None in (codes := [each.poll() for each in processes]) and not any(codes):
        if time.monotonic() > deadline:
            _dump_stacks(processes)
            pytest.fail(f"the job has not ended within {seconds:.0f} s: its log has the stacks", pytrace=False)
        time.sleep(0.1)
    return next(filter(None, codes), 0)


def _dump_stacks(processes):
    """Abort the ranks, whose fault handlers then print. A launcher is left to pass that on."""
    for process in processes:
        with suppress(psutil.NoSuchProcess):
            for each in process.children(recursive=True) + ([] if "coxless" in process.cmdline() else [process]):
                with suppress(psutil.NoSuchProcess):
                    each.rlimit(resource.RLIMIT_CORE, (0, 0))
                    each.send_signal(signal.SIGABRT)
    time.sleep(1)


def _kill(processes):
    for process in processes:
        if process.poll() is None:
            for each in (process, *process.children(recursive=True)):
                with suppress(psutil.NoSuchProcess):
                    each.kill()
            process.wait()


def assert_same_bits(results, reference):
    torch.testing.assert_close(results, reference, rtol=0, atol=0)
