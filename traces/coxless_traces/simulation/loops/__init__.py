"""The training scripts that simulated ranks run."""

from coxless_traces.simulation.loops import job, numbers, training
from coxless_traces.simulation.loops.tally import BATCH
from coxless_traces.simulation.rank import Loop

__all__ = ["BATCH", "LOOPS"]

LOOPS: dict[str, Loop] = {"numbers": numbers.numbers, "training": training.training, "job": job.job}
