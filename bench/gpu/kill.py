"""The part `kill`: one of three ranks kills itself before its backward pass, and does not return."""

from collections.abc import Iterator

from bench.gpu.jobs import LONG, Run, ask_all, started
from bench.gpu.tables import FAILED, head, line

RANKS, VICTIM = 3, 1


def kill(run: Run, kills: int) -> Iterator[str]:
    title = f"Seconds from the kill of one of {RANKS} ranks until both survivors have made an update without it:"
    yield from head(title, "kill", "coxless, s", "tuned torchft, s", "coxless / torchft")
    places = [(system, "gpt-small", RANKS) for _ in range(kills) for system in ("coxless", "torchft")]
    with started(run, places, loses_a_rank=True) as jobs:
        for number in range(kills):
            pair, pauses = jobs[2 * number : 2 * number + 2], []
            ask_all(pair, "train", 1, False, seconds=LONG)
            for job in pair:
                job.ask("train", 5, False)
                pauses.append(max(job.ask("lose", VICTIM, dead=VICTIM) or [0.0]))
                job.end()
            ratio = f"{pauses[0] / pauses[1]:.2f}" if all(pauses) else FAILED
            yield line(number + 1, *(f"{each:.2f}" if each else FAILED for each in pauses), ratio)
