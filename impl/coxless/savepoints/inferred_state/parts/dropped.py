"""Tells the check of a resume which variables and attributes are not restored."""

from coxless.savepoints.inferred_state.handlers import InferredHandlerWrites
from coxless.savepoints.inferred_state.variables.carrier import carrier_of
from coxless.savepoints.inferred_state.variables.uncarried import Uncarried
from coxless.savepoints.rank.parts.part import Draft, LoopStart, Part, Resume
from coxless.savepoints.rank.resumes.names import shown_name


class Dropped(Part):
    """Collects what has found no place, and what a savepoint has left out because a signal handler assigned it."""

    def __init__(self, in_place: Uncarried, handlers: InferredHandlerWrites) -> None:
        self._findings, self._handlers = [in_place], handlers

    def begin_loop(self, loop: LoopStart, resume: Resume | None) -> None:
        """Follow each loop up to the resume point."""
        if resume is not None:
            self._findings.append(carrier_of(loop.variables).uncarried)

    def save(self, draft: Draft) -> None:
        """Add the names that the handlers have assigned."""
        draft.own["of handlers"] = list(self._handlers.left_out)

    def verify(self, resume: Resume) -> None:
        """Pass the findings on. Without an edit, an attribute that is missing is one that the script makes later."""
        context = resume.context
        for each in self._findings:
            found = each.unrestored | each.unnamed if context.is_script_edited else each.unrestored
            context.unplaced.update({shown_name(path): value for path, value in found.items()})
        context.amended += [f"`{name}` (as before a signal handler)" for name in resume.own.get("of handlers", ())]
