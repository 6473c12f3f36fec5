"""`JobModel`: a bounded model of a job with savepoints, checked against a user's properties."""

from collections.abc import Iterable

from coxless_model.checker.system import Invariant
from coxless_model.registry.lookup import MODELS
from coxless_model.runs import names
from coxless_model.runs.configuration import MOST, MOST_MACHINES
from coxless_model.savepoints.mirrors.state import Budgets
from coxless_model.savepoints.mirrors.system import PROTOCOL, Mirrors
from coxless_model.savepoints.testing.job_snapshot import JobProperty, job_invariant
from coxless_model.testing.model import Model, listed
from coxless_model.testing.scenario import checked_number

_FAULTS = {MODELS[PROTOCOL].term(budget): budget for budget in Budgets._fields}


class JobModel(Model):
    """A bounded model of a job whose machines replicate savepoints (in-memory checkpoints) to each other.

    Each machine has one rank. The method `run_hypothesis` tests random runs, and `search` visits every state. Both
    check your own `properties` and the built-in guarantees, which are those of the command `coxless check mirrors`.

    Args:
        machines: The size of the job, from 1 to 8.
        iterations: The number of training iterations. Each may have a savepoint.
        properties: Predicates that have to hold in every state, even before the ranks have started. Each gets a
            `JobSnapshot`, a read-only view of the state.
        **faults: How often each fault may happen in a run: `losses`, `replacements`, `stops`, `cuts`, `stalls`,
            `rank_failures`, `failed_copies` and `lost_aborts`. By default none does.

    Raises:
        ValueError: A number is out of range, or a fault is unknown.
        TypeError: A property is no function.
    """

    def __init__(
        self, machines: int = 2, iterations: int = 2, *, properties: Iterable[JobProperty] = (), **faults: int
    ) -> None:
        budgets = {
            _FAULTS[names.named(name, _FAULTS, "fault")]: checked_number(name, most, 0, MOST)
            for name, most in faults.items()
        }
        sizes = (
            checked_number("machines", machines, 1, MOST_MACHINES),
            checked_number("iterations", iterations, 1, MOST),
        )
        system = Mirrors(*sizes, Budgets(**budgets))
        own = tuple(job_invariant(system, each) for each in listed(properties))

        class WithProperties(Mirrors):
            @property
            def invariants(self) -> tuple[Invariant, ...]:
                return (*super().invariants, *own)

        self._system, self._variants = WithProperties(*system), ()
