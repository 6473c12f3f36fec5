"""A cold restart, and one from the standby. The processes start as a user's do."""

from bench.recovery.cases import RANKS
from bench.recovery.job import SETTLING, running
from bench.recovery.log import select
from coxless.launcher.supervisor import Kind, Standby


def measure(kills: int, *, warm: bool) -> list[float]:
    """For each kill, the seconds from SIGKILL until the rank's new process has made an update with the others."""
    seconds: list[float] = []
    standby = Standby(["transformers.models.gpt2.modeling_gpt2"]) if warm else None
    with running(["-m", "bench.recovery.fine_tuning"], standby=standby) as job:
        job.steps(SETTLING, 0, RANKS)
        if warm:
            job.wait(lambda: any(event.kind is Kind.STANDBY_READY for event in job.events))
        for number in range(kills):
            victim = number % RANKS
            (job.folder / f"die-{victim}").touch()
            job.wait(lambda: len(select(job.history.rows, "killed")) > len(seconds))
            job.steps(SETTLING, victim, RANKS)
            killed = select(job.history.rows, "killed")[-1]["t"]
            _, second, *_ = select(job.history.rows, "step", killed, rank=victim)
            seconds.append(second["t"] - killed)
        job.compare_states()
    return seconds
