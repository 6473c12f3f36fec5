"""What is trained, and for how long. A setting and a system make a *cell*."""

from dataclasses import dataclass, replace

from bench.goodput.job import Work
from bench.goodput.schedule import Schedule, draw, regular

STRESS, LARGE_STRESS = STRESSES = "stress", "stress-1g"
MINUTE = 60.0


@dataclass(frozen=True)
class Setting:
    title: str
    work: Work
    schedule: Schedule
    calm: float
    """Seconds of the system's turns in the row without kills; 0: it has none."""
    block: float
    """Seconds for which the plain script trains before and after the kills."""


def settings(*, kills: int = 1, seed: int = 0) -> dict[str, Setting]:
    """kills: the minutes that are measured for a row with a kill each minute."""
    small, large = Work(), Work(width=2048, depth=21)
    minutes = regular(seed, kills=kills, ranks=small.ranks, gap=MINUTE)
    stress = draw(seed, kills=21, ranks=small.ranks, gap=12, calm=8)
    large_stress = draw(seed, kills=10, ranks=large.ranks, gap=30, calm=10)  # steps and restarts are longer
    return {
        "ddp-108m": Setting("DDP, 108 MiB", small, minutes, calm=20, block=7),
        "fsdp-108m": Setting("FSDP2, 108 MiB", replace(small, sharded=True), minutes, calm=20, block=7),
        "ddp-1g": Setting("DDP, 1 GiB", large, minutes, calm=20, block=8),
        "fsdp-1g": Setting("FSDP2, 1 GiB", replace(large, sharded=True), minutes, calm=20, block=8),
        STRESS: Setting("DDP, 108 MiB", small, stress, calm=0, block=7),
        LARGE_STRESS: Setting("DDP, 1 GiB", large, large_stress, calm=0, block=8),
    }


def tiny(setting: Setting) -> Setting:
    """The same within seconds, to see that it runs."""
    kills = tuple((rank, min(gap, 1.0)) for rank, gap in setting.schedule.kills[: 1 + setting.schedule.steady])
    return Setting(
        f"{setting.title.partition(',')[0]}, tiny",
        replace(setting.work, width=48, depth=2, sample_seconds=0.003),
        replace(setting.schedule, calm=min(setting.schedule.calm, 0.5), kills=kills),
        calm=min(setting.calm, 0.5),
        block=0.3,
    )
