"""`coxless.elastic`."""

import functools
import inspect
import os
import sys
from collections.abc import Callable
from dataclasses import fields, replace
from datetime import timedelta
from typing import Any, overload

import torch.distributed as dist

from coxless._internal.pytorch.c10d import check_torch
from coxless.errors import CoxlessError
from coxless.protocol.variables import set_within, variable
from coxless.runtime.config import Settings
from coxless.runtime.launchers import refuse_member
from coxless.savepoints import messages, trackers
from coxless.savepoints.decorator.calls import Calls
from coxless.savepoints.decorator.entry import run_alone
from coxless.savepoints.decorator.options import Options
from coxless.savepoints.inferred_state.script.inputs import Inputs
from coxless.savepoints.rank.client.client import NotProtectedError
from coxless.savepoints.rank.session import current, is_attached, warn_once

_ALONE = {"RANK": "0", "WORLD_SIZE": "1", "LOCAL_RANK": "0", "LOCAL_WORLD_SIZE": "1"}
_NO_MASTER = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": "29500"}
"""What a script reads of its launcher. Nothing listens at that port."""


@overload
def elastic[**P, R](function: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def elastic[**P, R](
    *,
    wait: timedelta | None = ...,
    timeout: timedelta = ...,
    max_attempts: int = ...,
    checkpoint: str | os.PathLike[str] | None = ...,
    every: int = ...,
    keep: int = ...,
    compare_every: int = ...,
    start_over: bool = ...,
) -> Callable[[Callable[P, R]], Callable[P, R]]: ...
def elastic(
    function: Callable[..., Any] | None = None,
    /,
    *,
    wait: timedelta | None = None,
    timeout: timedelta = Options.timeout,
    max_attempts: int = Options.max_attempts,
    checkpoint: str | os.PathLike[str] | None = None,
    every: int = Options.every,
    keep: int = Options.keep,
    compare_every: int = Options.compare_every,
    start_over: bool = False,
) -> Any:
    """Decorates a training function so that, after a fault, surviving ranks call it again in the same process.

    Inside of it, `torch.distributed` is torch's own. The function resumes at its last savepoint: name the state with
    `coxless.track`, or use a Trainer of `coxless.integrations`. The call returns once the function has returned on all
    ranks. Without a launcher it runs in one process, with `RANK=0` and `WORLD_SIZE=1`, and raises errors at once.

    The function resumes as a restarted script does, with three differences:

    - What its set-up has changed outside the function is rolled back, so `args.batch_size //= world_size` divides only
      once. But a list or a dictionary keeps what was added to it, so build those inside. Do not change a layer that is
      built outside.
    - `finally` blocks run at each fault, because a BaseException ends the call. Save nothing there, and do not catch
      that exception.
    - `RANK` and `WORLD_SIZE` can change, so read them inside the function.

    `init_process_group` takes the backends "gloo" and "nccl", or a mix such as "cpu:gloo,cuda:nccl". It ignores
    `init_method`, `store` and `pg_options`. `rank` and `world_size` must be those of the call. Its `timeout` holds up
    to 20 days, and torch's default stands for the `timeout` below. Without `device_id`, NCCL connects on the current
    device if that is above 0, else on that of `LOCAL_RANK`.

    A collective returns its true result or raises a BaseException, also at a timeout. Torch turns that into a
    RuntimeError in a future made by `then`, and in the first backward pass with `static_graph`. If the script catches
    it, the next collective raises again, and the step does not count. Gloo cannot cancel a `recv` from any rank, and
    may miss a closed connection: training goes on, but that group's threads and sockets stay until its timeout.
    `split_group`, `shrink_group` and collectives in a loader's worker are unavailable.

    NCCL's results are confirmed over Gloo. Those of DDP, FSDP2, `SyncBatchNorm` and the backward pass overlap with
    compute, and are confirmed before a savepoint, another collective or `torch.save`. Waiting for any other collective
    blocks the calling thread. A rank whose GPU stays busy for 30 s after an abort is restarted.

    A model that is built outside the function already has its trained weights when the function is called again. A
    change of rank or world size recompiles `torch.compile` code. Under torchrun only a checkpoint survives a kill, and
    no events are recorded for `coxless report`.

    Under a launcher other than `coxless run`, each rank keeps its savepoints in its own process, with a copy on the
    next rank. That survives an exception, or the restart of a single rank.

    Two limits are silent. The comparison of DDP replicas leaves out tensors below 16 KiB. Just after a fault on NCCL,
    the script can log or write stale numbers, which no savepoint holds. So call `dist.barrier()` before you write a
    model other than by `torch.save`.

    Args:
        function: The training function. It creates its process group and does all the work, including the final save.
        wait: How long the others wait for a lost machine, before they go on without it. None: `coxless run
            --rejoin-timeout`, 60 s by default. They always wait for a rank that its launcher restarts.
        timeout: How long a rank may keep the others waiting. `coxless run --collective-timeout` wins over it.
        max_attempts: After this many failures at one step with the same ranks, the job ends. The rank whose script
            has raised an error gets that error, and the others get AttemptsFailedError.
        checkpoint: A folder or URL, in case all ranks die at once. `coxless run --checkpoint` wins over it.
        every: After the loss of all machines, at most this many iterations of tracked loops are lost.
        keep: The number of checkpoints to keep.
        compare_every: At each savepoint the ranks of a machine compare each bit of their weights, and raise
            DivergedError if those of a DDP differ. Any other value than the default also forces a savepoint at least
            that often.
        start_over: When the savepoint is lost with its machines and there is no checkpoint, call the function from its
            start instead of ending the job. This is for a script that resumes from files of its own.

    Raises:
        TypeError: An argument has a wrong type, or the function is a generator or a coroutine.
        ValueError: A number is out of range.
        RuntimeError: At the call, if this version of torch lacks a private function that is needed, or under
            `--state explicit`.
    """
    options = Options(wait, timeout, max_attempts, checkpoint, every, keep, compare_every, start_over)

    def decorate[**P, R](function: Callable[P, R]) -> Callable[P, R]:
        lazy = (inspect.isgeneratorfunction, inspect.iscoroutinefunction, inspect.isasyncgenfunction)
        if not callable(function) or any(test(function) for test in lazy):
            raise TypeError(
                f"coxless.elastic is given {function!r}: put it on a function that trains when it is called, and give "
                "its options by name"
            )
        name = f"{getattr(function, '__name__', 'the elastic function')}()"

        @functools.wraps(function)
        def call(*arguments: P.args, **named: P.kwargs) -> R:
            if Settings().explicit_state():
                raise RuntimeError(
                    f"{name} has @coxless.elastic, which has to infer and undo what a failed call has changed. Remove "
                    "the decorator, or --state explicit"
                )
            if not is_attached():  # there it would pass for an error of the script, and be tried again
                check_torch()
            exits: list[SystemExit] = []
            inputs = Inputs(function, (*arguments, *named.values()))
            runs = len(trackers.opened)

            def enter() -> R | None:
                exits.clear()
                inputs.restore()
                del trackers.opened[runs:]
                try:
                    return function(*arguments, **named)
                except SystemExit as ending:
                    if ending.code not in (0, None):
                        raise
                    exits.append(SystemExit(ending.code))  # the function has ended well, and has to do so on all ranks
                    return None

            result: R = _call(enter, name, options, inputs.have_changed)
            if exits:
                raise exits[0]
            return result

        return call

    return decorate if function is None else decorate(function)


_calls: list[Calls] = []
"""A launched process has one, through all its calls."""


def _call(function: Callable[[], Any], name: str, options: Options, has_effects: Callable[[], bool]) -> Any:
    if is_attached():
        raise RuntimeError(
            f"{name} is called inside of another elastic function, or after coxless.track(): decorate only the outer "
            "function, and call track() within it"
        )
    if dist.is_initialized():
        raise RuntimeError(
            f"{name} is called while a process group exists, which a rank that is restarted could not join. Move "
            "init_process_group into the function, and what calls it, such as TrainingArguments or Accelerator"
        )
    if variable("RANK", os.environ) is None:
        missing = {key: value for key, value in (_ALONE | _NO_MASTER).items() if variable(key, os.environ) is None}
        with set_within(os.environ, missing):
            return _call_alone(function, name, options)
    if not sys.platform.startswith("linux"):
        warn_once("%s is not protected, and a fault loses all of it: savepoints need Linux.", name)
        with current(None):
            return function()
    calls = _calls_with(options, name)
    if not calls.has_own_launcher:
        try:
            return calls.call(function, name, has_effects)
        except NotProtectedError as why:
            if variable(messages.ADDRESS, os.environ):
                warn_once("%s keeps its savepoints in its own process, since %s.", name, str(why))
    return calls.call_with_own_launcher(function, name)


def _call_alone(function: Callable[[], Any], name: str, options: Options) -> Any:
    """Under plain `python` nothing restarts the process, so only a checkpoint folder needs savepoints."""
    if (options.checkpoint is None and Settings().checkpoint() is None) or not sys.platform.startswith("linux"):
        if options.checkpoint is not None:
            warn_once("%s writes no checkpoint: savepoints need Linux.", name)
        return run_alone(function, options.collective_timeout())
    return Calls(replace(options, max_attempts=1)).call_with_own_launcher(function, name)


def _calls_with(options: Options, name: str) -> Calls:
    if not _calls:
        refuse_member()
        _calls.append(Calls(options, variable(messages.ADDRESS, os.environ)))
    if (calls := _calls[0]).has_failed:
        raise CoxlessError(f"{name} is called after an error has ended an elastic function: start this rank again")
    for field in fields(options):
        if (own := getattr(options, field.name)) != (first := getattr(calls.options, field.name)):
            raise ValueError(
                f"{name} has {field.name}={own!r}, and an earlier elastic function had {first!r}: give all of them "
                "the same options"
            )
    return calls
