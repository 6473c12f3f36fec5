"""Writes a `Program` as a Python script that a user can read, edit and run."""

import hashlib
import linecache
from collections.abc import Iterable, Iterator
from textwrap import indent
from typing import Any

from coxless_traces.simulation.generated import vocabulary as words
from coxless_traces.simulation.generated.program import NEVER, Cluster, Injection, Loop, Program, Statement
from coxless_traces.simulation.generated.vocabulary import Code, Feature
from coxless_traces.simulation.generated.watched import Train

_SCRIPT = '''\
"""A training loop with faults. Run this file to compare `DataParallel` on simulated ranks with plain torch.

Each line with `job.fault` injects one fault, the first time that it is reached. Its arguments are:

kind      "error" raises an exception there. `coxless simulate --list-faults` explains the others, such as "kill".
rank      The rank that it strikes.
position  It waits until the line is reached at this `step.position`. Default: at any.
lasts     The simulated seconds until it is over, or until the rank is restarted. None: for ever. Default: 0.1.
at        "line" strikes at once, and is the default. "collective", "store" and "transfer" wait for the rank's next
          collective, store command or state transfer, and "save" strikes the next rank that writes a checkpoint.
after     How many of those moments pass first. Default: 0.
"""

import random

import torch
from torch import nn

from coxless.training import {imports}

X = (torch.arange(66, dtype=torch.float64) * 1.7).sin().view(11, 2, 3)
BATCH = {batch_size}


class Model(nn.Module):
    loose = ()

    def __init__(self):
        super().__init__()
        self.body, self.head = nn.Linear(3, 3), nn.Linear(6, 1)
{layers}
    def forward(self, rows):
        h = self.body(X[rows]).tanh()
{forward}        return (self.head(h.flatten(1))[:, 0] - X[rows, 0, 0]).square()  # a loss for each sample
{definitions}

def train(crew, job):
    torch.manual_seed(0)
    random.seed(0)
    model = Model().double()
{body}

if __name__ == "__main__":
    from coxless_traces.simulation.generated.simulated import main

    main(train, {cluster})
'''


def source_of(program: Program) -> str:
    """Return the script. Its function `train(crew, job)` is what each rank runs."""
    features = _features(program)
    optimizers = ["optimizer", "second"] if program.optimizer == "two" else ["optimizer"]
    arguments = ["crew", "model", _several(optimizers)]
    set_up = ["job.shard(model)" * program.cluster.sharded, *(each.set_up for each in features)]
    if scheduler := words.SCHEDULERS[program.scheduler]:
        set_up.append(f"scheduler = {_several([scheduler.format(each) for each in optimizers])}")
        arguments.append("scheduler")
    arguments += [each.option for each in features if each.option]
    body = [*set_up, f"trainer = DataParallel({', '.join(arguments)})", *(each.state for each in features)]
    start = 0
    for number, loop in enumerate(program.loops):
        body += _with_faults(list(_lines(program, loop, number, start)), loop, start)
        start += loop.steps
    defaults = Cluster._field_defaults
    given = {
        name: each for name, each in program.cluster._asdict().items() if name == "ranks" or each != defaults[name]
    }
    script = _SCRIPT.format(
        imports="DataParallel, batch_at" if program.loader == "batch_at" else "Batches, DataParallel",
        batch_size=program.batch_size,
        layers=_block((each.layers for each in features), 2),
        forward=_block((each.forward for each in features), 2),
        definitions="".join(f"\n{each.definitions}" for each in features if each.definitions),
        body=_block(body, 1),
        cluster=", ".join(f"{name}={each!r}" for name, each in given.items()),
    )
    if "loose" not in program.features:
        script = script.replace("    loose = ()\n\n", "").replace(
            "[*model.parameters(), *model.loose]", "model.parameters()"
        )
    if script.count("random.") == 1:
        script = script.replace("import random\n\n", "").replace("    random.seed(0)\n", "")
    return script


def train_of(source: str) -> Train:
    """Return the function `train` of a script. Tracebacks and the library's rules can read its source."""
    name = f"<script {hashlib.sha256(source.encode()).hexdigest()[:8]}>"
    linecache.cache[name] = len(source), None, source.splitlines(keepends=True), name
    script: dict[str, Any] = {"__name__": "script"}
    exec(compile(source, name, "exec"), script)
    train: Train = script["train"]
    return train


def _several(names: list[str]) -> str:
    return names[0] if len(names) == 1 else f"[{', '.join(names)}]"


def _block(texts: Iterable[str], depth: int) -> str:
    return "".join(indent(text + "\n", "    " * depth) for text in texts if text)


def _features(program: Program) -> list[Feature]:
    names = set(program.features)
    for loop in program.loops:
        codes = [words.BEFORE[each.name] for each in loop.before] + [words.AFTER[each.name] for each in loop.after]
        names.update(*(each.needs for each in (*codes, *map(words.BETWEEN.__getitem__, loop.then))))
    names.update(*(words.FEATURES[name].needs for name in tuple(names)))
    chosen = [each for name, each in words.FEATURES.items() if name in names]
    return [words.OPTIMIZERS[program.optimizer], words.LOADERS[program.loader][0], *chosen]


def _statements(statements: Iterable[Statement], codes: dict[str, Code]) -> Iterator[str]:
    for name, condition in statements:
        text = codes[name].text
        yield f"if {condition}:\n{indent(text, '    ')}" if condition else text


def _lines(program: Program, loop: Loop, number: int, start: int) -> Iterator[str]:
    """Yield the lines of a loop that begins at position `start`, and those of the code after it."""
    end, has_scaler = start + loop.steps, "scaler" in program.features
    report = "step.report(loss=loss, rows=rows.sum())"
    body = list(_statements(loop.before, words.BEFORE))
    if loop.stop == "position":
        body.append(f"if step.position >= {end}:\n    break")
    elif loop.stop == "report":
        flag = "sum" if "checkpoints" in program.features else "any"  # a checkpoint does not keep `any`
        name = ("late", "done")[number % 2]
        body.append(f'if trainer.reported.{flag}("{name}"):\n    break')
        body.append(f"step.report({name}=step.position >= {end - 1} and step.index == step.size - 1)")
    body.append(words.LOADERS[program.loader][1])
    backward = "scaler.scale(loss).backward()" if has_scaler else "loss.backward()"
    body.append(words.PASSES[loop.passes].format(backward=backward, report=report))
    if program.scheduler == "plateau":
        body.append("step.metric = float(rows.sum())")
    if loop.averages or loop.stop == "sum":
        body.append("step.average()")
    if loop.stop == "sum":
        body.append(f"if trainer.sum(step.position >= {end} and not step.index):\n    break")
    unscale = "scaler.scale(torch.zeros(()))\nscaler.unscale_(optimizer)\n" * has_scaler
    after = {name: Code(each.text.replace("{unscale}", unscale)) for name, each in words.AFTER.items()}
    body += _statements(loop.after, after)
    if program.mistake:
        mistake = words.MISTAKES[program.mistake]
        body += [f'job.mistake("{mistake.error}", saying="{mistake.saying}")', mistake.text]
    yield f"for step in trainer.steps({end + 2 * bool(loop.stop)}):"
    if loop.with_step:
        yield "    with step:"
    yield from _block(body, 1 + loop.with_step).splitlines()
    yield from _block((words.BETWEEN[name].text for name in loop.then), 0).splitlines()


def _with_faults(lines: list[str], loop: Loop, start: int) -> list[str]:
    """Return the lines of a loop, with a call of `job.fault` inserted for each of its faults.

    A call stands before a line, at the end of the loop body, or after all lines. `start` is the position of the loop's
    first step, from which the faults count their steps.
    """
    depth = "    " * (1 + loop.with_step)
    end = next((number for number, line in enumerate(lines) if number and line[0] != " "), len(lines))
    places = [(number, line[: -len(line.lstrip())]) for number, line in enumerate(lines)][1 + loop.with_step :]
    places += [(end, depth), (len(lines), ""), (0, "")]
    added = [(*places[each.line % len(places)], each) for each in loop.faults]
    lines = list(lines)
    for number, blanks, fault in sorted(added, key=lambda each: (-each[0], len(each[1]))):
        position = start + fault.step % (loop.steps + bool(loop.stop)) if blanks else None
        lines.insert(number, blanks + _call(fault, position))
    return lines


def _call(fault: Injection, position: int | None) -> str:
    arguments = [f'"{fault.kind}"', f"rank={fault.rank}"]
    arguments += [] if position is None else [f"position={position}"]
    arguments += [] if fault.at == "line" else [f'at="{fault.at}"', *[f"after={fault.after}"] * bool(fault.after)]
    arguments += ["lasts=None" if fault.lasts == NEVER else f"lasts={fault.lasts:g}"]
    return f"job.fault({', '.join(arguments)})"
