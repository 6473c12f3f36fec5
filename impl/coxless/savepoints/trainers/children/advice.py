"""The warning for a child process that trains, with the command line that protects it."""

import os
import shlex
import sys
from typing import NamedTuple, Self

from coxless.protocol.variables import variable

TRACK = """\
A loop of your own needs these lines:
    import coxless
    state = coxless.track(model, optimizer, scheduler, loader)  # before the loops
    for epoch in state.range(epochs):  # in place of range(epochs)"""
WITHOUT_THE_FLAG = (
    "The script trains unprotected, so %s has no effect, and a fault loses all training. For a Trainer of transformers "
    f"or Lightning, add --savepoints. {TRACK}"
)
AROUND_ACCELERATE = "accelerate launch --config_file FILE --num_machines 1 --num_processes 1 --no_python"
"""Accelerate turns its file into environment variables, which the ranks inherit."""
_OF_ACCELERATE = ("ACCELERATE_DYNAMO_USE_FULLGRAPH", "ACCELERATE_CONFIG_DS_FIELDS")
"""`accelerate launch` sets one of these, and no Trainer does."""
_WITH_TRAINERS = ("transformers.trainer", "lightning.pytorch", "pytorch_lightning")


class Child(NamedTuple):
    """A process that trains without savepoints. Its arguments are left out, since one may be a credential."""

    pid: int
    program: str
    """A quoted path, or `-m` and a module. Empty for code without a file."""
    has_arguments: bool
    ranks: str
    """On this machine."""
    runs_function: bool
    """It is a fork, or a process of `multiprocessing`, so its program is its parent's."""
    has_accelerate_config: bool
    needs_track: bool

    @classmethod
    def this_process(cls, *, is_fork: bool) -> Self:
        """Describe the calling process."""
        main, processes = sys.modules["__main__"], sys.modules.get("multiprocessing")
        spec, file = getattr(main, "__spec__", None), getattr(main, "__file__", "")
        if spec is not None and spec.name != "__main__":
            program = f"-m {spec.name.removesuffix('.__main__')}"
        else:
            program = shlex.quote(file) if os.path.isfile(file) else ""
        return cls(
            pid=os.getpid(),
            program=program,
            has_arguments=len(sys.argv) > 1,
            ranks=variable("LOCAL_WORLD_SIZE", os.environ) or "1",
            runs_function=is_fork or bool(processes and processes.parent_process()),
            has_accelerate_config=any(variable(name, os.environ) for name in _OF_ACCELERATE),
            needs_track=sys.modules.keys().isdisjoint((*_WITH_TRAINERS, "coxless.savepoints.rank.track")),
        )


def warning_about(child: Child) -> str:
    """Name the child, and say how to start it."""
    ranks, how = child.ranks, "Start it directly"
    if child.runs_function:
        ranks, how = "N", "Call its function with int(os.environ['LOCAL_RANK']) in place of mp.spawn, and run"
    elif not child.program:
        how = "Put its code into a file, and run"
    line = f"coxless run --ranks {ranks} --savepoints {child.program or 'SCRIPT'}"
    if child.has_arguments:
        line += " ARGUMENTS"
    if child.has_accelerate_config:
        line = f"{AROUND_ACCELERATE} {line}"
    text = (
        f"The child process {child.pid} ({child.program or 'python -c'}) trains unprotected, and a fault loses all of "
        f"that training: --savepoints protects only the Python that coxless starts itself. {how}:\n    {line}"
    )
    return f"{text}\n{TRACK}" if child.needs_track else text
