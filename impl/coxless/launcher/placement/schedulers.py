"""What SLURM and an Indexed Job of Kubernetes tell a process about its place."""

import re
from typing import NamedTuple

from coxless.launcher.placement import Placement
from coxless.launcher.placement.line import Line, Said
from coxless.protocol.variables import variable

_SPECIAL_STEPS = 0xFFFFFFF0
"""SLURM numbers the batch script and the shell of salloc from here on."""


class Scheduled(NamedTuple):
    """The place of this machine, as its scheduler tells."""

    node: Said | None = None
    nodes: Said | None = None


def scheduled_place(line: Line) -> Scheduled:
    """Both fields are None without a scheduler. Kubernetes does not tell the number of machines."""
    step = variable("SLURM_STEP_ID", line.environ)
    # A batch script has the variables of the whole allocation, too, although it runs on one node.
    if step is None:
        by_srun = variable("ENVIRONMENT", line.environ) != "BATCH"
    else:
        by_srun = bool(re.fullmatch("[0-9]{1,10}", step)) and int(step) < _SPECIAL_STEPS
    if by_srun and (node := line.variable("SLURM_NODEID")):
        counts = map(line.variable, ("SLURM_STEP_NUM_NODES", "SLURM_NNODES", "SLURM_JOB_NUM_NODES"))
        return Scheduled(node, next(filter(None, counts), None))
    return Scheduled(line.variable("JOB_COMPLETION_INDEX"))


def note_unread_scheduler(placement: Placement, line: Line) -> None:
    """Add a note if a line with --ranks looks like one for several machines."""
    node = scheduled_place(line).node
    if node and node.text != "0" and placement.store is not None and "first-rank" not in line.flags:
        line.notes.append(
            f"{node} is not read with --ranks, so the ranks here begin at 0: "
            "for one job on several machines, give --nproc-per-node instead"
        )


def refuse_several_tasks(line: Line, scheduled: Scheduled) -> None:
    """Raises ValueError if srun starts more tasks than it has nodes."""
    tasks = line.variable("SLURM_STEP_NUM_TASKS")
    if tasks and scheduled.nodes and tasks.number() > scheduled.nodes.number():
        raise ValueError(
            f"srun starts several launchers on a node ({tasks}, {scheduled.nodes}), and each would run the same "
            "ranks: add --ntasks-per-node 1 to srun, or --standalone for jobs of their own"
        )
