"""The schedule of the faults: a pure function of the length of the run and the seed."""

import json
import random
from collections import Counter
from dataclasses import asdict, dataclass
from pathlib import Path

RANKS = 4
STARTS = ("take_incarnation@0", "create_register@0")
"""Points at which a new process kills itself before it is a member.

The other points are at a barrier, a number of iterations after the start was planned.
"""
BARRIERS = ("arrive", "propose_same_epoch", "won")
WARM_UP = 8.0  # seconds: the crew is founded meanwhile
EVERY = {"kill": 4.4, "stop": 14.0, "cut": 11.0, "store": 72.0}
"""The average number of seconds between two faults of a kind."""
RARE = {"term": 25.0, "error": 20.0, "hang": 70.0}
"""The same for SIGTERM, an exception in a step, and a loop that hangs while its heartbeats go on."""
RARE_FROM = 2.0
"""Only a run of at least so many minutes has these."""
COLLECTIVE_TIMEOUT = 20.0


@dataclass(frozen=True)
class Fault:
    """A fault of a rank or of the store.

    Attributes:
        at: seconds from the start. The fault waits where it would break the conditions of soak/__init__.py.
        lasts: seconds until the restart (kill, term, store), until SIGCONT (stop), or of the hang.
        detail: of a kill: "marked" or "unmarked", and "+POINT" where the next process kills itself there. Of a cut:
            "now", "reply" or "request".
    """

    at: float
    kind: str
    rank: int = -1
    lasts: float = 0.0
    detail: str = ""


@dataclass(frozen=True)
class Schedule:
    seed: int
    minutes: float
    faults: tuple[Fault, ...]

    def counts(self) -> dict[str, int]:
        """The number of planned faults of each kind. A process that kills itself counts as a SIGKILL too."""
        kinds = Counter(fault.kind for fault in self.faults)
        kinds["self-kill"] = sum("+" in fault.detail for fault in self.faults)
        kinds["long stop"] = sum(fault.kind == "stop" and fault.lasts > HEARTBEAT_TIMEOUT for fault in self.faults)
        return dict(kinds)

    def write(self, path: Path) -> None:
        path.write_text(json.dumps(asdict(self), indent=1) + "\n", encoding="utf-8")


HEARTBEAT_TIMEOUT = 3.5


def plan(minutes: float, seed: int) -> Schedule:
    """The faults for a run of so many minutes. The same arguments give the same faults."""
    random_ = random.Random(seed)
    end = minutes * 60
    faults = []
    for kind, every in (EVERY | RARE if minutes >= RARE_FROM else EVERY).items():
        at = WARM_UP + random_.uniform(0.2, 1.0) * min(every, end / 3)
        while at < end:
            faults.append(_fault(random_, kind, at))
            at += random_.uniform(0.6, 1.4) * every
    return Schedule(seed, minutes, tuple(sorted(faults, key=lambda fault: fault.at)))


def _fault(random_: random.Random, kind: str, at: float) -> Fault:
    at, rank = round(at, 2), random_.randrange(RANKS)
    if kind == "kill":
        detail = random_.choice(("marked", "marked", "unmarked"))
        if random_.random() < 0.15:
            point = (
                random_.choice(STARTS)
                if random_.random() < 0.4
                else f"{random_.choice(BARRIERS)}@{random_.randrange(150, 260)}"
            )
            detail += f"+{point}"
        return Fault(at, kind, rank, round(random_.uniform(0, 1.5), 2), detail)
    if kind == "stop":
        long = random_.random() < 0.35
        lasts = random_.uniform(1, 3) + HEARTBEAT_TIMEOUT if long else random_.uniform(0.1, 2)
        return Fault(at, kind, rank, round(lasts, 2))
    if kind == "hang":
        long = random_.random() < 0.5
        lasts = COLLECTIVE_TIMEOUT + random_.uniform(2, 8) if long else random_.uniform(1, 6)
        return Fault(at, kind, rank, round(lasts, 2))
    if kind in RARE:
        return Fault(at, kind, rank, round(random_.uniform(0, 1.5), 2) if kind == "term" else 0.0)
    if kind == "cut":
        return Fault(at, kind, rank, 0.0, random_.choice(("now", "reply", "request")))
    return Fault(at, kind, -1, round(random_.uniform(0, 1.5), 2))


def load(path: Path) -> Schedule:
    """Read a schedule. Raises ValueError for a file that does not contain one."""
    try:
        fields = json.loads(path.read_text(encoding="utf-8"))
        faults = tuple(Fault(**fault) for fault in fields.pop("faults"))
        schedule = Schedule(faults=faults, **fields)
    except (KeyError, TypeError, AttributeError, UnicodeDecodeError, json.JSONDecodeError) as error:
        raise ValueError(f"{path} is no schedule: {error}") from None
    for fault in faults:
        if fault.kind not in EVERY | RARE or (fault.kind != "store" and not 0 <= fault.rank < RANKS):
            raise ValueError(f"{path} is no schedule: {fault} is no fault of a crew of {RANKS} ranks")
    return schedule
