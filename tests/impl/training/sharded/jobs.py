"""Runs script.py under one real launcher for each replica, and compares the outcome with a single process."""

import json
import re
import sys
from pathlib import Path

import pytest
import torch

from coxless.stores.listening import bind
from tests.impl.savepoints.launcher.machines.conftest import Launcher
from tests.impl.training.sharded import task

SCRIPT = Path(__file__).with_name("script.py")


class Job:
    def __init__(self, machines):
        self.machines, self.folder, self._runs = machines, machines.folder, 0

    def start(self, replicas=2, ranks=2, flags="", **options):
        """Start a new job in the same folder. Returns its launchers."""
        self.options, self.shape, self._runs = {"steps": 12, **options}, (replicas, ranks), self._runs + 1
        for each in (*self.folder.glob("final-*"), *self.folder.glob("notes")):
            each.unlink()
        flags = f"--sharded --nnodes {replicas} --nproc-per-node {ranks} --run-id job{self._runs} {flags}"
        start = self.machines.job(SCRIPT, flags, OPTIONS=json.dumps(self.options))
        self.launchers = [start(replica) for replica in range(replicas)]
        return self.launchers

    def start_under_torchrun(self, **options):
        """Replica 0 has one torchrun with two ranks, and replica 1 has two with one rank each."""
        self.options, self.shape = {"steps": 12, "replicas": 2, **options}, (2, 2)
        variables = {"OPTIONS": json.dumps(self.options), "FOLDER": str(self.folder), "STORE": self.machines.store}
        variables |= {"GLOO_SOCKET_IFNAME": "lo", "OMP_NUM_THREADS": "1", "TMPDIR": str(self.folder)}
        with bind("127.0.0.1", 0) as one, bind("127.0.0.1", 0) as other:
            ports = one.getsockname()[1], other.getsockname()[1]
        self.launchers = self.machines.launchers
        for number, (replica, nodes) in enumerate([(0, 1), (1, 2), (1, 2)]):
            flags = f"--nnodes {nodes} --nproc-per-node {2 // nodes} --max-restarts 3 --local-addr 127.0.0.1"
            flags += f" --rdzv-backend c10d --rdzv-endpoint 127.0.0.1:{ports[replica]} --rdzv-id replica{replica}"
            command = [sys.executable, "-m", "torch.distributed.run", *flags.split(), str(SCRIPT)]
            log = self.folder / f"torchrun{number}.log"
            self.launchers.append(Launcher(command, variables | {"REPLICA": str(replica)}, log))

    def run(self, *arguments, **options):
        """Returns the exit codes of the launchers."""
        return [each.wait() for each in self.start(*arguments, **options)]

    @property
    def output(self):
        return "".join(each.output for each in self.launchers)

    def notes(self, what, **wanted):
        lines = (self.folder / "notes").read_text().splitlines() if (self.folder / "notes").exists() else []
        return [each for each in map(json.loads, lines) if each["what"] == what and wanted.items() <= each.items()]

    def replicas_by_update(self, replica):
        return {each["position"]: each["replicas"] for each in self.notes("applied", replica=replica, rank=0)}

    def saved(self, shard, size=2):
        folder = self.folder / "checkpoints" / f"shard-{shard}-of-{size}"
        return sorted(int(each.stem.removeprefix("position-")) for each in folder.glob("position-*.pt"))

    def check(self, replicas=None):
        """Each rank ends with the weights of a single process, and has seen its losses and its evaluations."""
        model, average, losses, evaluations = task.alone(self.options)
        for replica in replicas or range(self.shape[0]):
            for rank in range(self.shape[1]):
                weights, averaged = torch.load(self.folder / f"final-{replica}-{rank}.pt")
                torch.testing.assert_close(weights, model.state_dict(), rtol=0, atol=1e-10)
                torch.testing.assert_close({name: averaged[name] for name in average}, average, rtol=0, atol=1e-10)
        for each in self.notes("applied"):
            assert each["loss"] == pytest.approx(losses[each["position"]], abs=1e-10)
        assert {each["rows"] for each in self.notes("rows")} <= {self.options.get("batch", 11)}
        assert self.notes("evaluated")
        for each in self.notes("evaluated"):
            assert each["result"] == pytest.approx(list(evaluations[each["position"]]), abs=1e-9)
        for each in self.notes("summed"):
            assert (each["rows"], each["loss"]) == pytest.approx((11, losses[each["position"]]), abs=1e-10)

    def check_survival(self, survivor, at):
        """The survivor made each update once, one at the fault without the victim, and the last one with it."""
        made = [each["position"] for each in self.notes("applied", replica=survivor, rank=0)]
        sizes, full = self.replicas_by_update(survivor), self.shape[0]
        assert made == list(range(self.options["steps"]))
        assert (sizes[at - 1], min(sizes[at], sizes[at + 1]), sizes[made[-1]]) == (full, full - 1, full)
        for news in ("is dropped: ", "is back"):
            assert re.search(rf"(replica|host)s? [\d, ]+{news}", self.output)
        self.check()
