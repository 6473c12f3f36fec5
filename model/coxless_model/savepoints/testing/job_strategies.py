"""A Hypothesis strategy that generates random `JobScenario`s."""

from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from copy import copy

from hypothesis import strategies as st

from coxless_model.runs import names
from coxless_model.runs.configuration import MOST
from coxless_model.savepoints.mirrors.waits import GUARD_OF
from coxless_model.savepoints.testing.job_scenario import JobScenario
from coxless_model.testing.counterexamples import Folder
from coxless_model.testing.scenario import checked_number

_Call = Callable[[JobScenario, int], JobScenario]


def _stall(wait: str) -> _Call:
    return lambda job, who: job.stall(who, wait)


_WORK: tuple[Callable[[JobScenario], JobScenario], ...] = (
    JobScenario.savepoint,
    JobScenario.begin_savepoint,
    lambda job: job.savepoint().checkpoint(),
    lambda job: job.savepoint().begin_checkpoint(),
    lambda job: job,
)
_FAULTS: Mapping[str, tuple[_Call, ...]] = {
    "lose": (JobScenario.lose,),
    "replace": (lambda job, who: (job.lose(who) if who in job.state.training else job).replace(who),),
    "stop": (JobScenario.stop,),
    "fail_rank": (JobScenario.fail_rank,),
    "stall": tuple(map(_stall, GUARD_OF)),
    "cut": (JobScenario.cut, lambda job, who: job.cut(who).recover().heal()),
    "lose_store": (lambda job, _: job.lose_store(),),
    "resubmit": (lambda job, _: job.stop().recover().resubmit(),),
}


def job_scenarios(
    machines: int = 3, *, max_rounds: int = 4, faults: Iterable[str] = tuple(_FAULTS), output: Folder = "."
) -> st.SearchStrategy[JobScenario]:
    """Return a Hypothesis strategy of random scenarios in which a job takes savepoints and survives faults.

    A scenario is a series of rounds. In each, the job may take or begin a savepoint or checkpoint, then suffers up to
    two faults, and recovers, so it is still training at the end. A failing scenario shrinks, and prints as the code
    that builds it.

    Args:
        machines: The size of the job.
        max_rounds: The most rounds of a scenario. The least is 1.
        faults: The faults to draw from, as names of `JobScenario` methods. "replace" first loses the machine,
            "resubmit" first stops the job, and "cut" (a network partition) is sometimes healed afterwards.
        output: The folder for the trace of a counterexample.

    Raises:
        ValueError: A number is out of range, or a fault is unknown.
    """
    kinds = [names.named(str(each), _FAULTS, "fault") for each in ([faults] if isinstance(faults, str) else faults)]
    first = JobScenario(machines, output=output)
    fault = st.tuples(st.one_of([st.sampled_from(_FAULTS[kind]) for kind in kinds]), st.integers(0, machines - 1))
    one_round = st.tuples(st.sampled_from(_WORK), st.lists(fault, max_size=2 if kinds else 0))
    rounds = st.lists(one_round, min_size=1, max_size=checked_number("max_rounds", max_rounds, 1, MOST))

    @st.composite
    def scenario(draw: st.DrawFn) -> JobScenario:
        job = copy(first)
        for work, strikes in draw(rounds):
            with suppress(ValueError):
                job = work(copy(job))
            job = _recovered(job, strikes)
        return job

    return scenario()


def _recovered(job: JobScenario, strikes: Iterable[tuple[_Call, int]]) -> JobScenario:
    """Apply faults to a copy of the scenario, let the job recover, and return the result.

    `strikes` has pairs of a function that injects a fault and the machine to hit. A fault is skipped if it is
    impossible, or if the job would not train again after it.
    """
    result = job
    for call, who in strikes:
        with suppress(ValueError):
            struck = call(copy(job), who)
            if (after := copy(struck).recover()).state.training:
                job, result = struck, after
    return result
