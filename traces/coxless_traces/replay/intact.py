"""The run of a mutant on the system that has all its guards."""

from coxless_model.checker.results import Trace
from coxless_model.checker.system import successors
from coxless_model.runs.configuration import configured
from coxless_model.runs.itf import TraceFile


def first_difference(file: TraceFile, run: Trace) -> int | None:
    """The number of the first step that the intact system cannot take so. None: the run does not need the mutation."""
    intact = configured({key: value for key, value in file.configuration.items() if key not in ("missing", "mutant")})
    if intact.initial() != run.states[0]:
        return 1
    for number, (before, action, after) in enumerate(run.steps, start=1):
        if (action, after) not in successors(intact, before):
            return number
    return None
