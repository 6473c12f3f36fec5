"""A run in words: its lanes, and what there is to say and to draw of each step."""

from typing import NamedTuple

from coxless_model.checker.results import Trace
from coxless_model.checker.system import ENVIRONMENT


class Step(NamedTuple):
    """One step of the trace."""

    lane: int
    """Whose step it is."""
    said: str
    """The store operation, or what happened to the process."""
    reply: str = ""
    sent: bool = False
    """An arrow goes to the store."""
    arrives: bool = True
    """False: the operation is lost on its way."""
    answered: bool = False
    """An arrow comes back."""
    returns: bool = True
    """False: the reply is lost on its way."""
    fault: str = ""
    """What goes wrong in this step, besides."""
    news: tuple[str, ...] = ()
    """What the process knows from now on."""
    ends: bool = False
    """The process ends, or the store loses its data."""
    begins: bool = False
    usual: bool = False
    """It has no arrow, and is no fault either."""
    starts: tuple[int, ...] = ()
    """Other lanes, on which a process begins."""
    cuts: tuple[tuple[int, int], ...] = ()
    """The pairs of lanes between which the link is cut after this step."""
    holds: tuple[tuple[str, ...], ...] = ()
    """For each lane, what it holds after this step: its copies of savepoints, or its term."""
    actor: str = ""
    """Who acts, if that is not the owner of the lane."""

    @property
    def words(self) -> str:
        """What happens, with its reply and its fault."""
        reply = f" → {self.reply}" if self.reply and (self.sent or not self.said.endswith(self.reply)) else ""
        return self.said + reply + (f" ({self.fault})" if self.fault else "")


class Narration(NamedTuple):
    """A run in words."""

    lanes: tuple[str, ...]
    hub: int
    """The lane to which the arrows go, such as that of the store."""
    steps: tuple[Step, ...]

    def line(self, index: int) -> str:
        """One step: who does what, and in brackets what it knows or holds from then on."""
        step = self.steps[index]
        return f"{step.actor or self.lanes[step.lane]}: {step.words}" + (
            f" [{'; '.join(step.news)}]" if step.news else ""
        )


def around_hub(count: int, noun: str, hub: str) -> tuple[list[int], tuple[str, ...], int]:
    """Lanes with the environment in the middle: who has which, their names, and the place of the middle one."""
    middle = (count + 1) // 2
    order = [*range(middle), ENVIRONMENT, *range(middle, count)]
    return order, tuple(hub if who == ENVIRONMENT else f"{noun} {who}" for who in order), middle


def by_action_names(run: Trace) -> Narration:
    """The narration of a model whose actions have readable names. Its state may say what `changes`."""
    order, names, middle = around_hub(max((each.rank + 1 for each in run.actions), default=0), "rank", "all")
    steps = (
        Step(
            order.index(each.rank),
            each.name.replace("_", " "),
            str(each.result or ""),
            fault=each.note,
            news=tuple(before.shared.changes(after.shared)) if hasattr(before.shared, "changes") else (),
        )
        for before, each, after in run.steps
    )
    return Narration(names, middle, tuple(steps))
