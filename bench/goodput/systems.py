"""The systems that are compared, and the command that starts each."""

import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from bench.goodput.job import Job

Side = Literal["reference", "peer", "coxless", "what-if"]


@dataclass(frozen=True)
class System:
    title: str
    side: Side
    """A "what-if" is a peer with a part that it does not ship."""
    launcher: Literal["torchrun", "torchft", "coxless"]
    script: str
    """A module in `bench.goodput.ranks`; for torchft, the settings."""
    standby: bool = False


REFERENCE = "ddp"
SYSTEMS = {
    REFERENCE: System("DDP, undisturbed", "reference", "torchrun", "with_ddp"),
    "coxless": System("coxless DataParallel, standby", "coxless", "coxless", "with_coxless", standby=True),
    "coxless_cold": System("coxless DataParallel", "coxless", "coxless", "with_coxless"),
    "coxless_elastic": System("coxless.elastic, standby", "coxless", "coxless", "with_elastic", standby=True),
    "torchft_tuned": System("torchft, tuned", "peer", "torchft", "tuned"),
    "torchft": System("torchft, defaults", "peer", "torchft", "default"),
    "torchrun": System("torchrun, DDP, checkpoints", "peer", "torchrun", "with_ddp"),
    "torchft_standby": System("torchft, tuned, our standby", "what-if", "torchft", "tuned", standby=True),
}


def command(system: System, job: Job, *, torchft: Path, checkpoint_every: int) -> list[str]:
    """The launcher's command line. Each restarts at once and without limit. `torchft` is that environment's Python."""
    ranks, folder = str(job.work().ranks), str(job.folder)
    script = ["-m", f"bench.goodput.ranks.{system.script}", folder]
    standby = ["--standby"] if system.standby else []
    if system.launcher == "torchft":
        return [str(torchft), "-m", "bench.goodput.ranks.replicas", folder, system.script, *standby]
    if system.launcher == "coxless":
        options = ["--ranks", ranks, "--restarts", "1000", "--backoff", "0", "--events", str(events_of(job))]
        return [str(Path(sys.executable).with_name("coxless")), "run", *options, *standby, *script]
    options = ["--standalone", "--nproc-per-node", ranks, "--max-restarts", "1000", "--monitor-interval", "0.01"]
    return [sys.executable, "-m", "torch.distributed.run", *options, *script, str(checkpoint_every)]


def events_of(job: Job) -> Path:
    return job.folder / "events.jsonl"


def is_ready(system: System, job: Job) -> bool:
    """Whether the launcher has finished its own start. The standby of torchft starts with the replicas."""
    return not (system.launcher == "coxless" and system.standby) or "standby_ready" in events_of(job).read_text()
