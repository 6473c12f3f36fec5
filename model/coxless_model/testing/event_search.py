"""Runs `ProtocolMachine` for `coxless hypothesis`. Its examples end without faults, so it finds a job that hangs."""

import sys
from collections.abc import Callable
from functools import partial

import hypothesis
from hypothesis import Phase, Verbosity, settings
from hypothesis.stateful import run_state_machine_as_test

from coxless_model.checker.system import System
from coxless_model.hypothesis_machine import ORIGIN, Watch
from coxless_model.testing.counterexamples import CounterexampleError, Folder, counterexample
from coxless_model.testing.event_run import HANG
from coxless_model.testing.isolation import rare_collections, without_local_constants
from coxless_model.testing.protocol_machine import ProtocolMachine
from coxless_model.testing.reach import Reach, count
from coxless_model.testing.run import Failure, Run
from coxless_model.testing.shrink import shrunk

_SHRINKS = 150
"""How many more examples Hypothesis may try, to shorten a hang."""


class _Stop(BaseException):
    """Ends the search. Hypothesis would take an Exception for a failure of the example."""


@without_local_constants()
@rare_collections()
def search_events(
    system: System,
    profile: settings,
    folder: Folder,
    *,
    seed: int,
    new_run: Callable[[], Run],
    reach: Reach,
    watch: Watch,
) -> None:
    """Search for a failing run of the protocol, or of the naive one, with the rules of `ProtocolMachine`.

    The arguments are those of `hypothesis_machine.check`.

    Raises:
        CounterexampleError: A run has failed. It is shrunk and saved.
    """
    hangs: list[Failure] = []
    others: list[Failure | Exception] = []
    tries = iter(range(_SHRINKS))

    class Search(ProtocolMachine):
        def _new_run(self) -> Run:
            if others or watch.is_over(hangs[-1] if hangs else None) or (hangs and next(tries, None) is None):
                raise _Stop
            try:
                return new_run()
            except Exception as error:  # noqa: BLE001  (raised below)
                others.append(error)
                raise _Stop from None

        def _error(self, failure: Failure, kind: str) -> CounterexampleError:
            if not hangs:
                watch.restart()
            (hangs if kind == HANG else others).append(failure)
            return CounterexampleError(failure.title)

        def teardown(self) -> None:
            try:
                super().teardown()
            finally:
                # Such as a store that has died. Hypothesis would report only that the example is flaky.
                if isinstance(error := sys.exception(), Exception) and not isinstance(error, CounterexampleError):
                    others.append(error)
                if not hangs[1:]:
                    reach.examples += 1
                    count(reach, self._run.run)

    quiet = settings(
        profile,
        stateful_step_count=Search.TestCase.settings.stateful_step_count,
        phases=(Phase.generate, Phase.shrink),
        print_blob=False,
        verbosity=Verbosity.quiet,
    )
    try:
        run_state_machine_as_test(hypothesis.seed(seed)(Search), settings=quiet)
    except Exception, _Stop:
        if not (hangs or others or watch.is_over()):
            raise
    if others and isinstance(others[0], Exception):
        raise others[0]
    if others:
        assert isinstance(others[0], Failure)
        failure = shrunk(others[0], new_run, partial(watch.is_over, others[0]))
    elif hangs:  # leaving out single steps would break the cycle, so Hypothesis has left out whole events
        failure = min(hangs, key=lambda each: len(each.trace.actions))
    else:
        return
    raise counterexample(system, failure, folder, ORIGIN)
