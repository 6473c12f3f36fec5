"""Loop bodies that break a rule which the library has to check. It may get the result right, or refuse the loop.

Some mean another thing in one process than on several ranks. Those ask `job.is_reference` for what they mean.
"""

from typing import NamedTuple

from coxless_traces.simulation.generated.vocabulary import CLASS_MEAN, MEAN, PIECE, REST, TOKEN_MEAN, TOKENS


class BrokenRule(NamedTuple):
    """The forward and backward passes of such a body."""

    culprit: str
    """What a refusal has to name."""
    passes: str
    before_the_loop: str = ""
    needs: tuple[str, ...] = ()


BROKEN_RULES = {
    "a counter": BrokenRule("seen", f"seen += 1\n{MEAN} / seen{REST}", "seen = 0"),
    "a list": BrokenRule("history", f"history.append(step.position)\n{MEAN} / len(history){REST}", "history = []"),
    "an attribute": BrokenRule(
        "progress", f"progress.steps += 1\n{MEAN} / progress.steps{REST}", "progress = types.SimpleNamespace(steps=0)"
    ),
    "an iterator": BrokenRule("divisors", f"{MEAN} / next(divisors){REST}", "divisors = iter(range(1, 99))"),
    "a generator of torch": BrokenRule(
        "noise", f"{MEAN} * torch.rand((), generator=noise){REST}", "noise = torch.Generator().manual_seed(1)"
    ),
    "a generator of Python": BrokenRule("chance", f"{MEAN} * chance.random(){REST}", "chance = random.Random(1)"),
    "a kept value of each rank": BrokenRule(
        "counts", f"kept.counts += step.index\n{MEAN} / (1 + kept.counts[0].item()){REST}", needs=("kept",)
    ),
    "a rate of each rank": BrokenRule("lr", f'optimizer.param_groups[0]["lr"] = 0.02 / (1 + step.index)\n{MEAN}{REST}'),
    "a clip before the average": BrokenRule(
        "step.average()",
        f"{MEAN}{REST}\nif job.is_reference:\n    step.average()\n"
        "torch.nn.utils.clip_grad_norm_(model.parameters(), 0.5)",
    ),
    "a token mean without a weight": BrokenRule(
        "step.weight", f"if job.is_reference:\n    step.weight = int({TOKENS})\n{TOKEN_MEAN}{REST}", needs=("targets",)
    ),
    "class weights without a weight": BrokenRule(
        "step.weight", f"if job.is_reference:\n    step.weight = int((1 + rows % 3).sum())\n{CLASS_MEAN}{REST}"
    ),
    "micro-batches with only step.weight": BrokenRule(
        "weight=",
        f"step.weight = int({TOKENS})\n"
        f"for rows in step.micro_batches(rows, 2, weight=(lambda rows: {TOKENS}) if job.is_reference else None):\n"
        f"    {TOKEN_MEAN}{PIECE}",
        needs=("targets",),
    ),
    "listed micro-batches": BrokenRule(
        "micro_batches",
        f"pieces = step.micro_batches(rows, 2)\nfor rows in pieces if job.is_reference else list(pieces):\n"
        f"    {MEAN}{PIECE}",
    ),
    "a lone break": BrokenRule(
        "break", f"if step.position >= {{last}} and (job.is_reference or step.first):\n    break\n{MEAN}{REST}"
    ),
    "a lone break of the last rank": BrokenRule(
        "break",
        f"if step.position >= {{last}} and (job.is_reference or step.index == step.size - 1):\n    break\n{MEAN}{REST}",
    ),
}
