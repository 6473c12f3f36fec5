"""`coxless.track`."""

import functools
import logging
import os
from typing import Any

from coxless.protocol.variables import variable
from coxless.runtime.crew.launchers import be_represented, refuse_member
from coxless.savepoints.client import Client, NotProtectedError
from coxless.tracking.ddp import Wrappers
from coxless.tracking.engine import SlotEngine
from coxless.tracking.process import Process
from coxless.training.elastic import entry
from coxless.training.elastic.tracked import state as elastic
from coxless.training.elastic.tracked.hooks import Hooks
from coxless.training.elastic.tracked.iterators import Link
from coxless.training.elastic.tracked.loops import Loops
from coxless.training.elastic.tracked.parts.things import Things
from coxless.training.elastic.tracked.state import State

logger = logging.getLogger(__name__)

_tracking: list[int] = []
"""The process that has savepoints."""


def track(*things: Any, **named: Any) -> State:
    """Name what a script needs to resume. Call it once, on all ranks, before the loops.

    Under `coxless run`, each rank now and then copies these objects, the random generators and the variables of its
    loops into memory of the launcher. After a fault all ranks start again, and resume from that savepoint: the values
    are restored at once, and all else by the time the first tracked loop begins. Under another launcher, or none, the
    loops are plain ones, and a warning says so.

    A savepoint can be taken before each iteration of `State.range`, and after each update in a loop over a tracked
    loader, unless gradients are being accumulated. Loops within a pass over a loader take none. A loader is hooked in
    place, and without a fault gives the batches that it gives without coxless.

    In an `elastic` function each of these boundaries has a savepoint. Values, metrics and small objects then go to all
    ranks at each step, so keep them small. Up to 64 MiB of trained parameters are copied at each savepoint, with their
    optimizer state. A larger model is copied just before `optimizer.step()`, and the next savepoint frees the copy. A
    copy is also made, on the CPU, before `load_state_dict` and when a training loop begins or ends.

    Args:
        things: Modules, optimizers, schedulers, a GradScaler, loaders, random generators, torchmetrics, anything with
            `state_dict` and `load_state_dict`, or lists and dictionaries of these. None is left out.
        named: The same, or the initial values of plain values. All become attributes of the result.

    Raises:
        RuntimeError: The script or the elastic function has called `track` already.
        TypeError: Something cannot be tracked.
        ValueError: A name is taken.
        StateMismatchError: The state to resume does not fit these objects.
    """
    if entry.is_inside():
        return elastic.track(*things, **named)
    if _tracking:
        raise RuntimeError(
            "coxless.track() is called a second time, and a script can resume only one training: name all state in "
            "one call, or give each training a job of its own"
        )
    refuse_member()
    tracked = Things(per_rank=True)
    try:
        client = Client()
    except NotProtectedError as why:
        objects, values = elastic.sorted_out(things, named, tracked)
        if variable("RANK", os.environ) in (None, "0"):
            _warn_once("This training is not protected, and a fault loses all of it: %s.", str(why))
        return State(None, objects, values)
    _tracking.append(os.getpid())
    be_represented()
    process = Process(client)  # first, so that the launcher hears of a wrong argument
    objects, values = elastic.sorted_out(things, named, tracked)
    engine = SlotEngine(client, tracked, values, Wrappers(tracked, _warn_once), _warn_once)
    loops = Loops(engine, tracked.given, _warn_once)
    link = Link(loops)
    state = State(link, objects, values)
    loops.left_alone.append(state)
    Hooks(tracked, loops, link)
    process.at_exit += [link.cut, loops.check_return]
    return state


def _warn_once(message: str, *arguments: object) -> None:
    _warn(message % arguments if arguments else message)


@functools.cache
def _warn(text: str) -> None:
    logger.warning("%s", text)
