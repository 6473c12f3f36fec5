"""The systems that are compared, and the command that starts each.

- Each logs the mean loss over the ranks in each step: with `step.report` on `DataParallel`, with `Manager.allreduce` on
  torchft, and otherwise with an all-reduce on the job's process group, as the plain script does.
- coxless with default flags: the kills begin once its standby is ready.
- torchrun polls every 10 ms. Its checkpoints go to the page cache, at Young's interval for their measured cost and the
  row's kills. `async_save` writes from a thread, with kept buffers and plans, and under DDP each rank stages only its
  share. `torch.save` is called by rank 0.
- DLRover writes its flash checkpoint at Young's interval too, and only into shared memory. Version 0.6.1 cannot start
  its master with torch 2.13, so the benchmark does.
- torchft, tuned: heartbeats every 20 ms with a 200 ms timeout, a 10 ms quorum tick, `PGTransport`, and timeouts of 2 s
  for each 128 MiB. All torchft rows replace its DDP hook, which raises when a Gloo all-reduce fails.
- torchft with our standby: a process that has done the imports waits for a rank's number. torchft ships none, and the
  row compares warm restarts with warm ones.
"""

import sys
from collections.abc import Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Literal

from bench.goodput.job import Job

Side = Literal["reference", "peer", "coxless", "what-if"]
Saves = Literal["nothing", "savepoints", "checkpoints"]


@dataclass(frozen=True)
class System:
    title: str
    side: Side
    """A "what-if" is a peer with a part that it does not ship."""
    launcher: Literal["torchrun", "torchft", "dlrover", "coxless"]
    script: str
    """A module in `bench.goodput.ranks`, and its arguments after the job's folder."""
    saves: Saves = "nothing"
    """A system that saves nothing takes the state from a replica, which one FSDP2 replica does not have."""
    standby: bool = False
    """Whether it restarts from one."""
    flags: str = ""
    """Of `coxless run`, beside the number of ranks and the file of events."""
    survivors: bool = True
    """Whether the ranks that were not killed keep their processes."""
    shards: bool = False
    """Whether it can train one FSDP2 replica."""
    usual: Literal["always", "in the stress", "on request"] = "always"


REFERENCE = System("the plain script", "reference", "torchrun", "with_checkpoints none", shards=True)
DEFAULT, DATA_PARALLEL = "default", "data_parallel_default"
"""The keys of the two ways to train with default flags."""
_NO_LIMIT = "--restarts 1000"
"""By default a rank's fourth failure within an hour ends the job. The limit changes no timing."""
_AT_ONCE = f"{_NO_LIMIT} --backoff 0"
_WARM, _COLD = f"--standby {_AT_ONCE}", f"--no-standby {_AT_ONCE}"
_TRACK = System(
    "savepoints, default flags",
    "coxless",
    "coxless",
    "with_track",
    "savepoints",
    standby=True,
    flags=f"--savepoints {_NO_LIMIT}",
    survivors=False,
    shards=True,
)
_DATA_PARALLEL = System(
    "`DataParallel`, default flags",
    "coxless",
    "coxless",
    "with_data_parallel",
    standby=True,
    flags=_NO_LIMIT,
    usual="in the stress",
)
# Published results name their systems by these keys, so a key never gets another set-up.
SYSTEMS = {
    DEFAULT: _TRACK,
    "track": replace(_TRACK, title="coxless, `--standby`", flags=_WARM, usual="on request"),
    "track_cold": replace(_TRACK, title="coxless, cold restarts", standby=False, flags=_COLD, usual="on request"),
    DATA_PARALLEL: _DATA_PARALLEL,
    "data_parallel": replace(_DATA_PARALLEL, title="`DataParallel`, `--standby`", flags=_WARM, usual="on request"),
    "data_parallel_cold": System(
        "`DataParallel`, cold restarts", "coxless", "coxless", "with_data_parallel", flags=_COLD, usual="on request"
    ),
    "torchft": System("torchft, tuned", "peer", "torchft", "replicas tuned"),
    "torchft_defaults": System("torchft, defaults", "peer", "torchft", "replicas default", usual="on request"),
    "async_save": System(
        "torchrun, `async_save`", "peer", "torchrun", "with_async_save", "checkpoints", survivors=False, shards=True
    ),
    "torch_save": System(
        "torchrun, `torch.save`",
        "peer",
        "torchrun",
        "with_checkpoints blocking",
        "checkpoints",
        survivors=False,
        usual="on request",
    ),
    "dlrover": System("DLRover", "peer", "dlrover", "with_dlrover", "checkpoints", survivors=False, shards=True),
    "torchft_standby": System(
        "torchft, tuned, our standby", "what-if", "torchft", "replicas tuned", standby=True, usual="in the stress"
    ),
}


def command(system: System, job: Job, pythons: Mapping[str, Path]) -> list[str]:
    """The launcher's command line. Each peer restarts at once and without limit. pythons: the peers', by launcher."""
    module, *arguments = system.script.split()
    python, ranks = str(pythons.get(system.launcher, sys.executable)), str(job.work().ranks)
    script = ["-m", f"bench.goodput.ranks.{module}", str(job.folder), *arguments]
    standby = ["--standby"] if system.standby else []
    if system.launcher == "torchft":
        return [python, *script, *standby]
    if system.launcher == "coxless":
        options = ["--ranks", ranks, *system.flags.split(), "--events", str(job.events_file)]
        return [python, "-m", "coxless", "run", *options, *script]
    # The reference is never killed, and waits beside the system that is measured. DLRover asks its master at each poll.
    poll = "1" if system is REFERENCE else "0.1" if system.launcher == "dlrover" else "0.01"
    options = ["--standalone", "--nproc-per-node", ranks, "--max-restarts", "1000", "--monitor-interval", poll]
    launcher = "bench.goodput.ranks.dlrover_run" if system.launcher == "dlrover" else "torch.distributed.run"
    return [python, "-m", launcher, *options, *script]
