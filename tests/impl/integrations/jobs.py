"""Runs a script under a real launcher, and compares what it leaves with the unmodified Trainer in one process."""

import csv
import json
import os
import subprocess
import sys
from pathlib import Path

import torch

from tests.forked import Forked

HERE = Path(__file__).parent


class WithTrainers(Forked):
    preloaded = ("transformers.trainer", "transformers.models.llama.modeling_llama", "lightning.pytorch")


class Job:
    def __init__(self, script, folder):
        self.script, self.folder = HERE / f"with_{script}.py", folder
        folder.mkdir(exist_ok=True)

    def run(self, *flags, code=0, cold=False, patience=400, **options):
        launcher = "-m", "coxless", "run", "--ranks", str(options.get("ranks", 3)), "--backoff", "0", *flags
        command = sys.executable, *(() if options.get("plain") else launcher), self.script
        variables = os.environ | {"OPTIONS": json.dumps(options), "OMP_NUM_THREADS": "1", "TMPDIR": str(self.folder)}
        with (log := self.folder / "output.txt").open("w") as output:
            start = subprocess.Popen if cold else WithTrainers
            process = start(command, cwd=self.folder, env=variables, stdout=output, stderr=output)
        try:
            ended = process.wait(patience)
        finally:
            process.kill()
        self.output = log.read_text()
        assert ended == code, self.output[-20000:]
        assert len(list(self.folder.glob("struck-*"))) >= len(options.get("faults", [])), "a fault has not struck"
        return self

    def notes(self, what, rank=None):
        notes = map(json.loads, (self.folder / "notes").read_text().splitlines())
        return [each for each in notes if each["what"] == what and rank in (None, each["rank"])]

    def result(self, rank=0):
        return torch.load(self.folder / f"result-{rank}.pt")

    def files(self):
        """What the framework has written, apart from coxless and the test."""
        found = (each for name in ("out", "model", "lightning_logs") for each in (self.folder / name).rglob("*"))
        return sorted(
            str(each.relative_to(self.folder)) for each in found if "coxless" not in str(each.parent.name + each.name)
        )

    def lines(self):
        """The lines that have left the process: those of the CSVLogger, or of the callback on process zero."""
        if not (file := self.folder / "lightning_logs/version_0/metrics.csv").exists():
            return [[each["step"], each["names"]] for each in self.notes("log")]
        return [
            {name: float(each) for name, each in row.items() if each}
            for row in csv.DictReader(file.read_text().splitlines())
        ]

    def forget(self, *names):
        """Leave these entries of the log out of the comparison."""
        for file in self.folder.glob("result-*.pt"):
            result = torch.load(file)
            result["log"] = [{name: each[name] for name in each if name not in names} for each in result["log"]]
            torch.save(result, file)

    def check(self, reference, ranks=(0, 1, 2), tolerance=2e-5, *, lines=True, only=None):
        wanted = {name: each for name, each in reference.result().items() if not only or name in only}
        for rank in ranks:
            assert_same({name: self.result(rank)[name] for name in wanted}, wanted, tolerance, f"rank {rank}")
        assert only or self.files() == reference.files()
        if lines:
            assert_same(self.lines(), reference.lines(), tolerance, "the lines")

    def check_survival(self, rank):
        """The rank has made each update once, in one process."""
        updates = self.notes("update", rank)
        assert [each["step"] for each in updates] == list(range(1, self.result(rank)["state"][0] + 1))
        assert len({each["pid"] for each in updates}) == 1


def assert_same(found, wanted, tolerance, place):
    if isinstance(wanted, dict):
        assert found.keys() == wanted.keys(), place
        for key in wanted:
            assert_same(found[key], wanted[key], tolerance, f"{place}[{key!r}]")
    elif isinstance(wanted, list):
        assert len(found) == len(wanted), (place, found, wanted)
        for number, pair in enumerate(zip(found, wanted, strict=True)):
            assert_same(*pair, tolerance, f"{place}[{number}]")
    elif isinstance(wanted, float | torch.Tensor):
        torch.testing.assert_close(found, wanted, rtol=tolerance, atol=tolerance, msg=lambda told: f"{place}: {told}")
    else:
        assert found == wanted, place
