"""Mutants that the simulation must find. `python -m tests.traces.simulation.mutants` runs seeds until it does."""

import contextlib
import inspect
import sys
import textwrap
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from itertools import count
from typing import Any, NamedTuple

from coxless.runtime import run_identity
from coxless.runtime.crew import Crew
from coxless.runtime.driver import Driver
from coxless.stores.connection import Connection
from coxless_traces.simulation.faults import Fault
from coxless_traces.simulation.sweep import Task
from coxless_traces.simulation.world import Setup
from coxless_traces.validate import explain
from tests.project.faults.fault import replaced


class Mutant(NamedTuple):
    function: Callable[..., Any]
    old: str
    new: str
    task: Callable[[int], Task]
    """What to run with a seed."""

    @contextlib.contextmanager
    def applied(self) -> Iterator[None]:
        function, code, made = self.function, self.function.__code__, dict[str, Any]()
        exec(replaced(textwrap.dedent(inspect.getsource(function)), "", self.old, self.new), function.__globals__, made)
        function.__code__ = made[function.__name__].__code__
        try:
            yield
        finally:
            function.__code__ = code


def rebooted(seed: int, setup: Setup = Setup(4), kind: str = "reboot") -> Task:  # noqa: B008  (it is immutable)
    return Task(seed, setup, 8.0, (Fault(3.0, kind, 0, 1.0),), validated=True)


OF_REBOOTS = {
    "the survivors give way to a provisional claim": Mutant(
        run_identity.move, "Move.CONTEST if is_made_up(owner) else Move.END", "Move.END", rebooted
    ),
    "a claim on an empty store is final": Mutant(
        run_identity._open_claim, 'connection.compare_set(HEIR, "", OPEN)', "pass", rebooted
    ),
    "a newcomer does not follow": Mutant(
        run_identity.move, "Move.FOLLOW if is_made_up(owner) or heir == owner else Move.END", "Move.END", rebooted
    ),
    "a newcomer that waits does not look at the store's run": Mutant(
        Driver._depends_on_the_run, "isinstance(operation, Wait)", "False", rebooted
    ),
    "a newcomer's heartbeats stay in the run that it has given up": Mutant(
        Crew._follow,
        "self._housekeeper.belong_to(run_id)",
        "pass",
        lambda seed: replace(rebooted(seed), seconds=60.0, validated=False),
    ),
}
MUTANTS = {
    **OF_REBOOTS,
    "a key is read while it is deleted": Mutant(
        Connection.peek,
        "text if text or self._call(self.store.check, [self.prefix + key]) else None",
        "text",
        lambda seed: Task(seed, Setup(ranks=3), 300.0),
    ),
    # A mutant of the validator: it rejects a correct run.
    "a reply is lost together with the store": Mutant(
        explain._connected_after_loss,
        "not losses or losses[-1].begin <= items[following - 2].end",
        "False",
        lambda seed: Task(seed, Setup(ranks=2), 30.0, validated=True),
    ),
}


def found_by(mutant: Mutant, task: Task) -> bool:
    """Whether the run fails with the mutant, and only with it."""
    with mutant.applied():
        wrong = task.run().wrong
    return bool(wrong) and not task.run().wrong


if __name__ == "__main__":
    print("| mutant | first seed that finds it | CPU time |\n|---|---:|---:|")
    for name, mutant in MUTANTS.items():
        if all(word in name for word in sys.argv[1:]):
            began = time.process_time()
            seed = next(seed for seed in count(1) if found_by(mutant, mutant.task(seed)))
            print(f"| {name} | {seed} | {time.process_time() - began:.0f} s |", flush=True)
