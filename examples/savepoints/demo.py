"""`python -m examples.savepoints.demo`: runs fsdp2.py undisturbed and with a kill, and compares the two.

Exits with 1 when a claim does not hold.
"""

import os
import re
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from examples.checks import Check, show
from examples.text.job import Job
from rich.console import Console

HERE = Path(__file__).parent
KILLED_AT = 45
_SHOWN = re.compile(r"loss|holds|SIGKILL|savepoint|resume|restarted")


def train(killed_at: int) -> str:
    """Run the job with rank 1 killed in step `killed_at` (0: never), and return its output. Exits if the job fails."""
    scripts = [str(HERE / "watched.py"), str(HERE / "fsdp2.py")]
    arguments = ["--ranks", "2", "--savepoint-every", "7", *scripts, str(killed_at)]
    output = ""
    with TemporaryDirectory() as folder, Job(arguments, recording=Path(folder), limit=240) as job:
        for line in job.lines():
            output += f"{line}\n"
            if _SHOWN.search(line):
                print(f"  {line}", flush=True)
        if code := job.wait():
            sys.exit(f"{output}The job has ended with exit code {code}.")
    return output


def checks(calm: str, killed: str) -> list[Check]:
    """Return the demo's pass/fail checks, judged from the job's output without a kill (`calm`) and with one."""
    shards, shards_after = (
        sorted(re.findall(r"\[rank (\d)\] holds (\d+) of (\d+) weights, with the digest (\w+)", each))
        for each in (calm, killed)
    )
    resumed = re.search(r"resumed at step [1-9].*", killed)
    return [
        Check(
            "the model is sharded",
            len(shards) == 2 and all(int(held) < int(total) for _, held, total, _ in shards),
            ", ".join(f"rank {rank} holds {held} of {total} weights" for rank, held, total, _ in shards),
        ),
        Check(
            "rank 1 was killed, and the job resumed",
            "rank 1 was ended by SIGKILL" in killed and resumed is not None,
            resumed[0] if resumed else "no resume",
        ),
        Check(
            "each shard ends as in the undisturbed run, bit for bit",
            len(shards) == 2 and shards_after == shards,
            ", ".join(f"rank {rank}: {digest}" for rank, _, _, digest in shards_after),
        ),
    ]


def main() -> None:
    os.environ["CUDA_VISIBLE_DEVICES"] = ""  # the demo is the same everywhere; `make test-gpu` tries GPUs
    print("Two ranks run examples/savepoints/fsdp2.py, an ordinary FSDP2 script with coxless.track:", flush=True)
    calm = train(0)
    print(f"\nThe same job again. Rank 1 gets SIGKILL in step {KILLED_AT}:", flush=True)
    killed = train(KILLED_AT)
    print()
    sys.exit(0 if show(checks(calm, killed), Console()) else 1)


if __name__ == "__main__":
    main()
