"""What there is to draw of a trace: the lanes, and what happens in each step."""

from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import System, violations
from coxless_model.narration.step import Step as Step
from coxless_model.pictures.remedies import flawed_step, remedy
from coxless_model.registry.causes import Cause, cause, missing_guards
from coxless_model.registry.folds import Fold, fold_of, folds
from coxless_model.registry.lookup import entry_of, taken_by
from coxless_model.registry.titles import title, violated
from coxless_model.runs.claims import OWN, meaning
from coxless_model.runs.itf import Deviation, TraceFile, execute

MOST_RANKS = 16
"""With more lanes, a picture could not be read."""


class NotDrawable(ValueError):
    """A trace of which there is no picture; the message says why."""


class Broken(NamedTuple):
    """The property that the trace breaks."""

    after: int
    """The number of the step that breaks it."""
    property: str
    wrong: str
    meaning: str
    violated: str = ""
    """That it is violated, with the name of the property if it has one."""

    def words(self) -> str:
        return f"{self.violated or f'{self.property} is violated'}: {self.wrong}"


class Scene(NamedTuple):
    title: str
    story: str
    """What goes wrong."""
    remedy: str
    """Why the protocol of the library does not have it; empty if that is not known."""
    lanes: tuple[str, ...]
    store: int
    """Which of the lanes is that of the store."""
    steps: tuple[Step, ...]
    broken: Broken | None
    loop: int | None
    """For a run that goes on for ever: after its last step, all that follows this step happens again."""
    missing: str = ""
    """Which guard a mutant lacks."""
    cause: Cause | None = None
    folds: tuple[Fold, ...] = ()
    room: int = 0
    """The width (px) that the text of a step should get on one line, if the lanes can be that far apart."""

    def fold_of(self, number: int) -> Fold | None:
        return fold_of(number, self.folds)

    def is_turning_point(self, number: int) -> bool:
        """Whether a picture shows after this step who holds what, and which links are cut."""
        marked = (self.cause and self.cause.step, self.broken and self.broken.after, len(self.steps))
        return number in marked or self.steps[number - 1].ends

    def cuts_after(self, number: int) -> tuple[tuple[int, int], ...]:
        """The cut links that are drawn after this step."""
        cuts = self.steps[number - 1].cuts
        return cuts if number == 1 or cuts != self.steps[number - 2].cuts or self.is_turning_point(number) else ()


def refuse_undrawable(system: System) -> None:
    """Raise NotDrawable if no run of the system has a picture."""
    model = entry_of(system)
    if model not in taken_by("picture"):
        raise NotDrawable(
            f"only runs of {', '.join(each.name for each in taken_by('picture'))} have pictures, "
            f"not those of {system.name}: `coxless check` prints its steps"
        )
    ranks = model.stored(system)["ranks"]
    if ranks > MOST_RANKS:
        raise NotDrawable(
            f"a picture has room for {MOST_RANKS} ranks, and this run has {ranks}: "
            "'coxless replay' prints its steps, or look for the same failure with fewer ranks"
        )


def scene(file: TraceFile) -> Scene:
    """What there is to draw. Raises NotDrawable."""
    system = file.system
    refuse_undrawable(system)
    run = execute(system, file)
    if isinstance(run, Deviation):
        raise NotDrawable(f"the model does not run like this: at state {run.step}, {run.wrong}")
    drawn = scene_of(system, run, file.broken, file.wrong, file.loop, flawed_step(file))
    return drawn._replace(title=title(file, system, run), story=" ".join(file.prose.split()), remedy=remedy(file))


def scene_of(
    system: System, run: Trace, broken: str = "", wrong: str = "", loop: int | None = None, flaw: Cause | None = None
) -> Scene:
    """What there is to draw of a run that has no title and no story.

    Args:
        system: The naive or the hardened protocol, or a model of savepoints.
        run: A run of it.
        broken: The property that the run breaks, if any.
        wrong: How it breaks it.
        loop: The steps after this one repeat for ever.
        flaw: The step at fault, where no comparison with a sound model shows it.

    Raises:
        NotDrawable: It is another system, or has too many ranks.
    """
    refuse_undrawable(system)
    marked = _broken(system, run, broken, wrong) if broken else None
    narration, why = entry_of(system).narrate(run), cause(system, run) or flaw
    quiet = folds(system, run, (marked.after if marked else 0, why.step if why else 0, 0 if loop is None else loop + 1))
    return Scene("A run of the model", "", "", *narration, marked, loop, missing_guards(system), why, quiet)


def _broken(system: System, run: Trace, name: str, wrong: str) -> Broken:
    """The first state that breaks the property; the last one if the property is about the whole run."""
    broken = (number for number, state in enumerate(run.states) if name in dict(violations(system, state)))
    after = next(broken, len(run.actions))
    asks = meaning(system, name, run.states[after])
    wrong = entry_of(system).verdict(system, name, wrong)
    return Broken(after, name, wrong, OWN if asks is None else asks, violated(system, name, run.states[after]))
