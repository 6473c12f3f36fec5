"""The lockstep driver of each registered model: the code that makes the library take the model's steps.

Each driver imports the library when it starts: torch takes seconds, and a run of the model alone needs none.
"""

from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import Any, NamedTuple

from coxless_model.failover.state import DUTIES as FAILOVER_DUTIES
from coxless_model.savepoints.machine.ledger import DUTIES
from coxless_model.testing.run import Run

NewRun = Callable[[], Run]


class Driver(NamedTuple):
    """Describes how to run the library in lockstep with one model: a factory of such runs, and what they need.

    In such a run the library takes each step of the model too, and the run fails where the two differ.
    """

    runs: Callable[[Any, Any], AbstractContextManager[NewRun]]
    """Takes a system and an open store, and returns a context manager that yields a factory of runs."""
    about: str = "the library on the store {}"
    needs_torch: bool = True
    """Whether the driver needs a torch store, and so cannot run on the target `memory`."""
    uses_store: bool = True
    duties: tuple[str, ...] = ()
    """The names of the model's safety conditions (guards) whose library code this driver does not run."""
    takes_variants: bool = False
    """Whether the driver can follow a user's changes to the protocol."""


def _of_the_protocol(system: Any, store: Any) -> AbstractContextManager[NewRun]:
    from coxless_traces.conformance.protocol.run import LockstepRun

    return nullcontext(partial(LockstepRun, system, store))


def _with_moves(system: Any, store: Any) -> AbstractContextManager[NewRun]:
    from coxless_traces.conformance.protocol.moves import runs

    return runs(system, store)


def _of_the_naive_protocol(system: Any, store: Any) -> AbstractContextManager[NewRun]:
    from coxless_traces.conformance.naive.run import LockstepRun

    return nullcontext(partial(LockstepRun, system, store))


def _of_a_job(system: Any, store: Any) -> AbstractContextManager[NewRun]:
    from coxless_traces.conformance import job_runs as jobs

    return nullcontext(partial(jobs.LockstepRun, system, store))


@contextmanager
def _of_one_machine(system: Any, store: Any) -> Iterator[NewRun]:
    from coxless_traces.conformance import job_runs as jobs
    from coxless_traces.savepoints.conformance.machine.lockstep import Voter

    with Voter(store) as voter:
        yield partial(jobs.LockstepRun, system, voter)


DRIVERS: Mapping[str, Driver] = {
    "hardened": Driver(_of_the_protocol, needs_torch=False),
    "moving": Driver(_with_moves, "the library on the store {}, and on a new TCPStore after each move"),
    "savepoints": Driver(_of_one_machine, duties=DUTIES),
    "mirrors": Driver(_of_a_job),
    "failover": Driver(
        _of_a_job,
        "the library's voters, which need no store",
        needs_torch=False,
        uses_store=False,
        duties=FAILOVER_DUTIES,
    ),
    "naive": Driver(_of_the_naive_protocol, "its calls on the store {}", needs_torch=False, takes_variants=True),
}
