"""Tells what the ranks have found when they checked a resume, and how a drill has gone."""

import logging
from collections.abc import Mapping
from enum import Enum, auto

from coxless.protocol.text import printable
from coxless.savepoints.calls import Checked
from coxless.savepoints.launcher.drivers.history import History, Report
from coxless.savepoints.launcher.drivers.server import Start
from coxless.savepoints.messages import NO_UPDATE, Result

logger = logging.getLogger(__name__)

_SHOWN = 3
"""So many differences are told again at the end."""
_WORDS = {
    Result.EXACT: "is exact",
    Result.CLOSE: "is equal within rounding",
    Result.UNCHECKED: "is not checked",
    Result.AMENDED: "is amended",
    Result.DIFFERS: "differs",
}


class Drill(Enum):
    """How far `--drill` has come. Only the launcher of rank 0 has one."""

    NONE = auto()
    DUE = auto()
    KILLED = auto()
    DONE = auto()


class Verdicts:
    """The caller holds a lock."""

    def __init__(self, history: History, report: Report, drill: Drill) -> None:
        self._history, self._report, self.drill = history, report, drill
        self._differences: list[str] = []
        self._untracked: dict[str, str] = {}
        self._drilled, self._earlier_outages = "", 0
        self.can_differ = False
        """Whether the job has accepted a warning that results can differ. No resume is called exact then."""

    def begin_drill(self) -> None:
        """A rank is about to be killed, so the next outage is the drill's."""
        self.drill, self._earlier_outages = Drill.KILLED, len(self._history.costs)

    def go_back(self, start: Start, step: int) -> None:
        """A rank goes on from an earlier step than that of its checkpoint. Log why, once for each start."""
        if start.earlier_step is None:
            start.earlier_step, last = step, self._history.resumed_at
            logger.warning(
                "the training %s: the script has ended between two savepoints, so the checkpoint has only the weights "
                "of step %d. The steps up to it are repeated",
                f"resumes at step {step}" if step else "begins again",
                last,
            )

    def step_of(self, start: Start) -> int:
        """Return the step at which a start has resumed."""
        return self._history.resumed_at if start.earlier_step is None else start.earlier_step

    def _subject(self, start: Start) -> str:
        why = f" (of step {self._history.resumed_at} only the weights were saved)" * (start.earlier_step is not None)
        return f"the resume at step {self.step_of(start)}{why}"

    def add(self, start: Start, rank: int, checked: Checked) -> None:
        """A rank of this machine has compared its step. Log the first difference of a start, and the verdict of all."""
        step = self.step_of(start)
        has_differed = any(each.result is Result.DIFFERS for each in start.verdicts.values())
        if checked.result is Result.DIFFERS and not has_differed:
            reason = _with_changes(checked.reason, checked)
            text = printable(f"{self._subject(start)} differs from the first run on rank {start.ranks[rank]}: {reason}")
            self._differences.append(text)
            self._report("resume_differs", start.ranks[rank], text, position=step, reason=reason)
            logger.warning("%s", text)
        start.verdicts[rank] = checked
        if len(start.verdicts) == len(start.ranks):
            self._conclude(start, max(start.verdicts.values(), key=_severity))

    def add_untracked(self, findings: Mapping[str, str]) -> None:
        """Log what the linter of a rank has found, unless another rank or start has named it."""
        for name, text in findings.items():
            if name not in self._untracked:
                self._untracked[name] = text
                logger.warning("drill: %s", printable(text))

    def _conclude(self, start: Start, checked: Checked) -> None:
        if self.can_differ and checked.result in (Result.EXACT, Result.CLOSE):
            reason = f"a warning above names what is not restored; {checked.reason}"
            checked = Checked(Result.UNCHECKED, reason, checked.changed)
        step, result = self.step_of(start), checked.result
        if result is not Result.DIFFERS:
            text = f"{self._subject(start)} {_WORDS[result]}"
            is_plain = result in (Result.EXACT, Result.CLOSE) and not checked.reason.endswith(NO_UPDATE)
            if self.drill is Drill.KILLED or not is_plain:
                text += f": {checked.reason}"
            text, reason = printable(_with_changes(text, checked)), _with_changes(checked.reason, checked)
            self._report("resume_checked", None, text, position=step, result=str(result), reason=reason)
        if self.drill is Drill.KILLED and (costs := self._history.costs[self._earlier_outages :]):
            self.drill, (seconds, repeated) = Drill.DONE, costs[0]
            steps = "1 repeated step" if repeated == 1 else f"{repeated} repeated steps"
            scope = " of the tracked state" if self._untracked else ""
            self._drilled = f"drill: the resume{scope} {_WORDS[result]}. The kill has cost {seconds:.1f} s and {steps}"
            facts = {"result": str(result), "seconds": seconds, "repeated": repeated}
            self._report("drill", None, self._drilled, position=step, **facts)

    def last_words(self) -> list[str]:
        """What belongs in the job's last lines."""
        lines = self._differences[:_SHOWN]
        if more := len(self._differences[_SHOWN:]):
            lines.append(f"{more} more resumes have differed")
        if self.drill is Drill.DUE:
            lines.append(
                "drill: no rank was killed, since no step has followed a savepoint of coxless.track or a Trainer"
            )
        elif self.drill is Drill.KILLED:
            lines.append("drill: failed, since the job has not repeated the step after the kill. See the errors above")
        if self._drilled:
            lines.append(self._drilled)
        if self._untracked:
            names = printable(", ".join(f"`{name}`" for name in self._untracked))
            lines.append(f"drill: not tracked, and lost at a resume: {names}. The lines above say what to add")
        return lines


def _severity(checked: Checked) -> tuple[int, bool]:
    return list(Result).index(checked.result), bool(checked.changed)


def _with_changes(text: str, checked: Checked) -> str:
    """Append the set-up's changed values. Even an exact resume lists them, since they may matter in a later step."""
    if not checked.changed:
        return text
    return f"{text.rstrip('.')}. The set-up has computed other values for {checked.changed}"
