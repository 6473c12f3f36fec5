"""Checks what the launchers of a job have done together. Lines are matched by the crew's iteration, not by a clock."""

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from coxless.savepoints.machine import Saved
from coxless_model.savepoints.mirrors import planning
from coxless_model.savepoints.mirrors import state as model
from coxless_traces.recordings.files import CUT_SHORT, Flaw, RecordedLines
from coxless_traces.savepoints.validate.launcher import Followed, Journal, ViolationError, identity, require
from coxless_traces.savepoints.validate.lines import KIND, parsed

_COUNTED = {
    "copied": "slot writes",
    "pulled": "mirrors and fetches",
    "vote": "votes",
    "commit": "commits",
    "resume": "starts of a rank",
    "wrote": "writes to a folder",
}
_Readers = Mapping[str, tuple[Journal, Followed]]
"""Those who have read one plan, by member."""


class Checked(NamedTuple):
    """The result for the journals of a folder."""

    flaws: list[Flaw]
    summary: str
    """What was checked; empty if there is no journal, as in a recording of 0.4.0."""


def check_journals(files: Sequence[RecordedLines]) -> Checked:
    """Follow each launcher up to its first wrong line. If there is none, compare the launchers."""
    flaws: list[Flaw] = []
    journals = [journal for file in files if (journal := _followed(file, flaws)) is not None]
    if not flaws:
        crews = [[each] for each in journals if each.job.alone] + [[each for each in journals if not each.job.alone]]
        flaws += [flaw for crew in crews for flaw in (*_votes(crew), *_plans(crew))]
        flaws += [*_names(journals), *_terms(journals)]
    counts = sum((each.counts for each in journals), Counter[str]())
    steps = ", ".join(f"{counts[what]} {name}" for what, name in _COUNTED.items())
    steps += f", {counts['term']} terms" if counts["term"] else ""
    return Checked(flaws, f"{len(journals)} launcher{'s' * (len(journals) > 1)}: {steps}" if journals else "")


def _followed(file: RecordedLines, flaws: list[Flaw]) -> Journal | None:
    journal = None
    for number, fields in file.lines:
        try:
            if fields["t"] == KIND and file.kind == "supervisor":
                line = parsed(fields)
                if journal is None and line.what != "launcher":
                    raise ValueError("the journal lacks its first line")
                journal = journal or Journal(file.name, line)
                journal.follow(number, line)
        except ViolationError as error:
            flaws.append(Flaw(file.name, number, f"the model cannot do this: {error}"))
            break
        except (LookupError, TypeError, ValueError, AttributeError, ZeroDivisionError) as error:
            flaws.append(Flaw(file.name, number, f"not understood: {error!r}", damaged=True))
            break
    return journal


def _names(journals: Sequence[Journal]) -> Iterator[Flaw]:
    """A savepoint has one tick and step, wherever it is written, committed, loaded or resumed."""
    first: dict[int, tuple[Saved, str]] = {}
    for journal in journals:
        for line, saved in journal.named:
            known, where = first.setdefault(saved.number, (saved, f"line {line} of {journal.file}"))
            if saved != known:
                here, there = (f"step {each.step} (tick {each.tick}, {each.ranks} ranks)" for each in (saved, known))
                yield Flaw(journal.file, line, f"the model cannot do this: P1: {here} is {there} in {where}")
                return


def _terms(journals: Sequence[Journal]) -> Iterator[Flaw]:
    """Each position has one term, and the machines of a commit are those of the term in which they have voted."""
    first: dict[object, tuple[object, str]] = {}
    cast = {(vote.iteration, _nonce(vote.me)) for each in journals for vote in each.votes}
    for journal in journals:
        for line, term in journal.terms:
            known, where = first.setdefault((term.job, term.position), (term, f"line {line} of {journal.file}"))
            if term != known:
                yield Flaw(journal.file, line, f"the model cannot do this: F3: this is another term than in {where}")
                return
        for line, vote, ring in journal.commits:
            if vote.term is None:
                continue
            others = set(vote.term.crew) - set(map(_nonce, ring))  # `_votes` checks the ring
            if _nonce(vote.me) not in vote.term.crew or any((vote.iteration, each) not in cast for each in others):
                yield Flaw(journal.file, line, "the model cannot do this: F1: the term has not admitted this crew")
                return


def _nonce(member: str) -> str:
    return member.rpartition("-")[2]


def _votes(journals: Sequence[Journal]) -> Iterator[Flaw]:
    """Each commit needs a yes of each machine of its start, for the same savepoint."""
    cast = defaultdict(list)  # after a loss of the store, an iteration can be decided again
    for vote in (vote for each in journals for vote in each.votes):
        cast[vote.iteration, vote.me].append(vote.ok and vote.number)
    for journal in journals:
        for line, vote, ring in journal.commits:
            if other := next((each for each in ring if vote.number not in cast[vote.iteration, each]), None):
                if cast[vote.iteration, other]:
                    yield Flaw(journal.file, line, f"the model cannot do this: M5: member {other} has not voted for it")
                else:
                    yield Flaw(
                        journal.file, line, f"{CUT_SHORT} No file has the vote of member {other} for this commit"
                    )
                break


def _plans(journals: Sequence[Journal]) -> Iterator[Flaw]:
    plans: dict[object, dict[str, tuple[Journal, Followed]]] = defaultdict(dict)
    for journal in journals:
        for each in journal.plans:
            plans[each.plan.iteration, each.plan.machines, each.plan.action, each.plan.saved][each.plan.me] = (
                journal,
                each,
            )
    written = {number for each in journals for number in each.checkpoints}
    for readers in plans.values():
        journal, first = next(iter(readers.values()))
        try:
            if len(readers) == len(first.plan.machines):  # else some machine has not voted for it
                _check_choice(readers)
                _check_copies(readers)
                _check_end(readers, written)
        except ViolationError as error:
            yield Flaw(journal.file, first.line, f"the model cannot do this: {error}")


def _choices(readers: _Readers) -> planning.Choices:
    followed = [each for _, each in readers.values()]
    choices = planning.choices([each.report._replace(machine=who) for who, each in enumerate(followed)])
    is_apart = len({each.place for each in followed if each.report.candidate}) > 1
    return choices._replace(candidate=None) if is_apart else choices


def _check_choice(readers: _Readers) -> None:
    journal, (_, plan, _, _) = next(iter(readers.values()))
    (latest, whole, candidate, _), saved = _choices(readers), plan.saved and identity(plan.saved)
    named = f"the plan to {plan.action} names {f'step {plan.saved.step}' if saved else 'no savepoint'}"

    def is_as_new(other: model.Saved | None) -> bool:
        return bool(saved == other or (saved and other and saved.tick == other.tick))

    if plan.action == model.START:
        require(is_as_new(whole), "M1", f"{named}, which is not the last whole commit")
        require(saved or not latest or journal.job.start_over, "M3", "the job starts from step 0 after a commit")
    elif plan.action == model.WAIT:
        require(is_as_new(whole) or is_as_new(latest), "M1", f"{named}, which is not the last commit")
    elif plan.action == model.COMMIT:
        require(saved and saved == candidate, "M5", f"{named}, which not all machines have written")
    elif plan.action == model.LOAD:
        require(saved and (not whole or whole.tick <= saved.tick), "M4", f"{named}, and a later savepoint is whole")
    else:
        require(is_as_new(candidate or whole or latest), "M9", "the job ends without its newest whole state")


def _check_copies(readers: _Readers) -> None:
    plan = next(iter(readers.values()))[1].plan
    kept = [journal.kept.get(each.line) for member, (journal, each) in readers.items() if member not in plan.departures]
    is_whole = plan.saved and identity(plan.saved) == _choices(readers).whole
    if is_whole and (plan.action == model.START or plan.departures) and None not in kept:
        copies = Counter(rank for ranks in kept for rank in ranks or ())
        few = [rank for rank in range(plan.saved.ranks) if copies[rank] < min(2, len(kept))]
        require(
            not few, "M2", f"the state of rank {min(few, default=0)} is on fewer than two of the machines that stay"
        )


def _check_end(readers: _Readers, written: set[int]) -> None:
    journals, (_, plan, _, _) = [each for each, _ in readers.values()], next(iter(readers.values()))[1]
    has_ended = all(each.has_left and not each.is_alone and each.plans[-1] is last for each, last in readers.values())
    choices = _choices(readers)
    if plan.action not in model.ENDINGS or not has_ended or not (choices.candidate or choices.whole):
        return
    is_wanted = plan.action != model.FINISH or journals[0].job.checkpoints
    is_told = any(plan.saved.number in each.unwritten for each in journals)
    is_kept = plan.saved.number in written
    require(is_kept or is_told or not is_wanted, "M9", f"the job has ended, and no folder has step {plan.saved.step}")
