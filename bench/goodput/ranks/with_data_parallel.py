"""`coxless.training.DataParallel` with its defaults, under `coxless run`. The argument is the job's folder."""

import sys
from collections.abc import Mapping
from pathlib import Path

import coxless
from bench.goodput.job import Job
from bench.goodput.ranks.workload import Workload
from coxless.training import DataParallel


def main(job: Job) -> None:
    workload = Workload(job)

    def observe(event: str, _iteration: object, _details: Mapping[str, object]) -> None:
        if event == "applied":
            workload.committed(trainer.position, participants, mean_loss=trainer.reported.mean("loss"))
        elif event in ("opened", "received", "shared", "failed"):
            job.tell(event)

    with coxless.join_from_env() as crew:
        trainer = DataParallel(crew, workload.model, workload.optimizer, observer=observe)
        for step in trainer.steps(sys.maxsize >> 16):
            if not job.goes_on(step.position):
                break
            participants = step.size
            step.report(loss=workload.backward(workload.model, step.position))
        workload.finish()


if __name__ == "__main__":
    main(Job(Path(sys.argv[1])))
