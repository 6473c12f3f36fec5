"""Runs the job twice, kills ranks in the second one, and says whether the results are the same."""

import json
import re
import time
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

from examples.finetune.history import History, Kill
from examples.finetune.picture import draw
from examples.text.job import Job

EVALUATIONS = 6
ROUNDING = 1e-4
_LINE = re.compile(r"update (\d+): (loss|held-out loss) \S+")
_TIMINGS = ("runtime", "per_second", "preparation_time")


class Plan(NamedTuple):
    """The settings of the demo, from the options of `python -m examples.finetune`."""

    folder: Path
    model: str
    every: int
    limit: int


class JobFailedError(RuntimeError):
    """A fine-tuning job has failed or run out of time."""


def run(plan: Plan) -> bool:
    """Fine-tune without and with kills, print how the results compare, and return whether they are the same."""
    kills = [Kill(1, plan.every * 3 // 2, "loss", "training"), Kill(0, plan.every * 4, "held-out loss", "saving")]
    try:
        print(f"Three ranks fine-tune {plan.model} with LoRA, without faults:", flush=True)
        usual = _train(plan, "usual", [])
        print("\nThe same job, with SIGKILLs:", flush=True)
        killed = _train(plan, "killed", kills)
    except JobFailedError as error:
        print(error)
        return False
    claims = compared(usual, killed, len(kills))
    print()
    for claim, holds in claims.items():
        print(f"{'yes' if holds else 'NO ':3}  {claim}")
    draw(usual, killed, plan.model, picture := plan.folder / "finetune.png")
    print(f"\nThe picture is {picture}")
    return all(claims.values())


def compared(usual: History, killed: History, kills: int) -> dict[str, bool]:
    """Compare the fault-free job (`usual`) with one that was to get `kills` SIGKILLs. Map each check to its result."""
    losses = killed.curve("eval_loss")[1]
    names, numbers = (
        [[each for line in job.log for each in part(line)] for job in (usual, killed)]
        for part in (dict.keys, dict.values)
    )
    return {
        f"{kills} ranks were killed": len(killed.kills) == kills,
        f"the held-out loss fell, from {losses[0]:.3f} to {min(losses):.3f}": min(losses) < losses[0],
        "the survivors went on, and no update was logged twice": not killed.repeated,
        f"the logs have the same {len(usual.log)} lines, up to rounding": names[0] == names[1] and _are_close(*numbers),
        f"both loaded {usual.best} as the best model": killed.best == usual.best,
        "the final adapters are the same, up to rounding": _are_close(usual.adapter, killed.adapter),
    }


def _are_close(one: list[Any], other: list[Any]) -> bool:
    """Whether no two numbers differ by more than `ROUNDING`. Fewer ranks add the gradients in another order."""
    return len(one) == len(other) and all(
        abs(a - b) <= ROUNDING * max(1, abs(a)) for a, b in zip(one, other, strict=True)
    )


def _train(plan: Plan, name: str, kills: list[Kill]) -> History:
    folder, output, history = plan.folder / name, plan.folder / f"{name}.log", History()
    script = [str(Path(__file__).with_name("train.py")), "--folder", str(folder), "--model", plan.model]
    script += ["--updates", str(EVALUATIONS * plan.every), "--every", str(plan.every)]
    arguments = ["--ranks", "3", *script]
    began = time.monotonic()
    with Job(arguments, recording=plan.folder / f"{name}-recording", limit=plan.limit) as job, output.open("w") as file:
        for line in job.lines():
            print(line, file=file, flush=True)
            if (match := _LINE.search(line)) is None:
                continue
            update, now = int(match[1]), time.monotonic() - began
            history.repeated += match[2] == "loss" and update in history.updates
            history.updates.setdefault(update, now)
            if match[2] != "loss":
                print(f"  {now:4.0f} s  {match[0]}", flush=True)
            for kill in kills:
                is_due = (kill.update, kill.after) == (update, match[2]) and kill not in history.kills
                if is_due and kill.during == "saving":
                    _wait_for(folder / f"checkpoint-{update}")
                if is_due and job.kill_rank(kill.rank):
                    history.kills[kill] = now
                    print(f"  {now:4.0f} s  update {update}: rank {kill.rank} is killed in {kill.during}", flush=True)
        if (code := job.wait()) != 0:
            how = f"took more than {plan.limit} s" if job.given_up else f"ended with exit code {code}"
            raise JobFailedError(f"The job {how}. Its output is in {output}")
    state = json.loads((folder / "trainer_state.json").read_text(encoding="utf-8"))
    history.log = [
        {key: each for key, each in line.items() if not key.endswith(_TIMINGS)} for line in state["log_history"]
    ]
    history.best = Path(state["best_model_checkpoint"]).name
    weights = import_module("safetensors.numpy").load_file(folder / "adapter_model.safetensors")
    history.adapter = [number for name in sorted(weights) for number in weights[name].ravel().tolist()]
    return history


def _wait_for(checkpoint: Path) -> None:
    """Wait, for at most a minute, until the Trainer has begun to write this checkpoint."""
    deadline = time.monotonic() + 60
    while not checkpoint.exists() and time.monotonic() < deadline:
        time.sleep(0.001)
