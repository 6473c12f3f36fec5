"""`coxless.elastic`."""

from __future__ import annotations

import functools
import inspect
import os
import sys
from collections.abc import Callable
from dataclasses import fields
from datetime import timedelta
from typing import Any, ParamSpec, TypeVar, overload

import torch.distributed as dist

from coxless.errors import CoxlessError
from coxless.training.elastic import entry, joining
from coxless.training.elastic.driver.driver import ElasticDriver
from coxless.training.elastic.driver.inputs import Inputs
from coxless.training.elastic.driver.results import ends_script
from coxless.training.elastic.guard import check_torch
from coxless.training.elastic.options import Options

P = ParamSpec("P")
R = TypeVar("R")


@overload
def elastic(function: Callable[P, R], /) -> Callable[P, R]: ...
@overload
def elastic(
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
    """Makes a training function survive the loss of ranks.

    Inside of it, `torch.distributed` is torch's own. When a rank dies, hangs or returns, all ranks leave the function
    and call it again with the same arguments. It resumes in memory at its last savepoint: name the state with
    `coxless.track`, or use a Trainer of `coxless.integrations`. The call returns once the function has returned on all
    ranks. Without a launcher it runs in one process, with `RANK=0` and `WORLD_SIZE=1`, and raises errors at once.
    With fewer ranks there is always a rank 0, which continues with the variables of the former one.

    `init_process_group` takes the backends "gloo" and "nccl", or a mix such as "cpu:gloo,cuda:nccl". It ignores
    `init_method`, `store` and `pg_options`. `rank` and `world_size` must be those of the call. Its `timeout` holds up
    to 20 days, and torch's default stands for the `timeout` below. Without `device_id`, NCCL connects on the current
    device if that is above 0, else on that of `LOCAL_RANK`.

    A collective returns its true result or raises a BaseException, also at a timeout. Torch turns that into a
    RuntimeError in a future made by `then`, and in the first backward pass with `static_graph`. If the script catches
    it, the next collective raises again, and the step does not count. Gloo cannot cancel a `recv` from any rank, and
    may miss a closed connection: training goes on, but that group's threads and sockets stay until its timeout.

    Args:
        function: It makes its own process group, and does all that has to be done, the final save included.
        wait: How long the others wait for a rank that is being restarted, before they go on without it. With zero they
            go on at once. None: `coxless run --rejoin-timeout`, 60 s by default.
        timeout: How long a rank may keep the others waiting. `coxless run --collective-timeout` wins over it.
        max_attempts: After so many failures at one savepoint with the same ranks, the job ends. The rank whose script
            has raised an error gets that error, and the others get AttemptsFailedError.
        checkpoint: A folder or URL, in case all ranks die at once. `coxless run --checkpoint` wins over it.
        every: After the death of all ranks, at most so many savepoints are lost.
        keep: The number of checkpoints that stay.
        compare_every: Within so many savepoints the ranks compare each bit of their weights, and raise DivergedError
            if they differ. Above 16 MiB they compare an eighth at a time.
        start_over: When all ranks have died and there is no checkpoint, call the function from its start instead of
            raising StateLostError. This is for a script that resumes from files of its own.

    Raises:
        TypeError: An argument has a wrong type, or the function is a generator or a coroutine.
        ValueError: A number is out of range.
        RuntimeError: At the call, if this version of torch lacks a private function that is needed.
    """
    options = Options(wait, timeout, max_attempts, checkpoint, every, keep, compare_every, start_over)

    def decorate(function: Callable[P, R]) -> Callable[P, R]:
        lazy = (inspect.isgeneratorfunction, inspect.iscoroutinefunction, inspect.isasyncgenfunction)
        if not callable(function) or any(test(function) for test in lazy):
            raise TypeError(
                f"coxless.elastic is given {function!r}: put it on a function that trains when it is called, and give "
                "its options by name"
            )
        name = f"{getattr(function, '__name__', 'the elastic function')}()"

        @functools.wraps(function)
        def call(*arguments: P.args, **named: P.kwargs) -> R:
            if not entry.is_inside():  # there it would pass for an error of the script, and be tried again
                check_torch()
            exits: list[SystemExit] = []
            inputs = Inputs(function, (*arguments, *named.values()))

            def enter() -> R | None:
                exits.clear()
                inputs.restore()
                try:
                    return function(*arguments, **named)
                except SystemExit as ending:
                    if ending.code not in (0, None):
                        raise
                    exits.append(SystemExit(ending.code))  # the function has ended well, and has to do so on all ranks
                    return None

            result: R = _call(enter, name, options, is_last=ends_script(sys._getframe(1)))
            if exits:
                raise exits[0]
            return result

        return call

    return decorate if function is None else decorate(function)


_joined: list[ElasticDriver] = []
"""A launched process is one member of the crew, through all its calls."""


def _call(function: Callable[[], Any], name: str, options: Options, *, is_last: bool) -> Any:
    if entry.is_inside():
        raise RuntimeError(f"{name} is called inside of another elastic function: decorate only the outer one")
    if dist.is_initialized():
        raise RuntimeError(
            f"{name} is called while a process group exists, which a rank that is restarted could not join. Move "
            "init_process_group into the function, and what calls it, such as TrainingArguments or Accelerator"
        )
    if not joining.is_launched():
        with joining.alone(options) as driver:
            return driver.call(function, name, is_last=True)  # no rank comes back
    if not _joined:
        _joined.append(joining.make_driver(options))
    driver = _joined[0]
    if driver.machine.interrupted or driver.machine.kind is not None:
        raise CoxlessError(f"{name} is called after an error has ended an elastic function: start this rank again")
    for field in fields(options):
        if (own := getattr(options, field.name)) != (first := getattr(driver.options, field.name)):
            raise ValueError(
                f"{name} has {field.name}={own!r}, and an earlier elastic function had {first!r}: give all of them "
                "the same options"
            )
    try:
        return driver.call(function, name, is_last=is_last)
    except BaseException as error:
        crew: Any = driver.crew
        crew.__exit__(type(error), error, error.__traceback__)  # the script may catch it, and the others must not wait
        raise
