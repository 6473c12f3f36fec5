"""Runs a script of examples/existing as it is, with places at which the testkit can kill."""

import runpy
import sys
from collections import Counter
from pathlib import Path

import torch

from coxless_traces.testkit import reached


def run(script):
    """The places are numbered in each process: "training" and "evaluation" by losses, "saving" by files."""
    counts, loss, save = Counter(), torch.nn.functional.cross_entropy, torch.save

    def reach(place):
        counts[place] += 1
        reached(place, counts[place])

    def counted_loss(*arguments, **options):
        reach("training" if torch.is_grad_enabled() else "evaluation")
        return loss(*arguments, **options)

    def slow_save(state, path, **options):
        if isinstance(path, str):
            Path(path).write_bytes(b"half a file")
            reach("saving")
        save(state, path, **options)

    torch.nn.functional.cross_entropy, torch.save = counted_loss, slow_save
    sys.argv = [script]
    runpy.run_path(script, run_name="__main__")
