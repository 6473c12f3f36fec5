"""The properties of the failover, and the situations that a search has to reach."""

from collections.abc import Callable, Iterable

from coxless_model.checker.system import Action, Invariant, Situation, State
from coxless_model.failover.state import FOLDER, FROZEN, LEAVING, RUNNING, Budgets, Job, Move, Term


def after_commit(job: Job, term: Term) -> Job:
    last = job.ghost.committed
    if last in term.history or job.ghost.presumed_dead:
        return job.noting(committed=term)
    if _was_presumed_dead(job, *sorted((last, term), key=lambda each: each.position)):
        return job.noting(committed=term, presumed_dead=True)
    return job.noting(wrong=(("F1", f"machine {term.host} commits after the machines {last.voters} have gone on"),))


def _was_presumed_dead(job: Job, lower: Term, higher: Term) -> bool:
    common = [each for each in lower.history if each in higher.history][-1]
    if higher.forced == common.forced:
        return False
    if lower == common:  # a voter that stays ends the old term, so only a take-over from all of them leaves it open
        return job.folder is not None and not {*common.voters} & {*higher.history[common.number + 1].voters}
    newcomers = {who for each in lower.history[common.number :] for who in each.voters} - {*common.voters}
    return job.folder is not None or bool(newcomers)


def after_checkpoint(job: Job, who: int, term: Term) -> Job:
    last = job.ghost.written
    if term == last or term.position > last.position:
        return job.noting(written=term)
    if who in last.voters:
        return job
    return job.noting(wrong=(("F2", f"machine {who} writes a checkpoint after the machines {last.voters} have"),))


def _one_part_commits(state: State) -> str | None:
    """Two parts of a job never both commit, unless a part that still trains was replaced.

    That is the replacement clause. With a folder it needs a part that is frozen or cut off from it. Without one
    it needs two halves that are each too small to train, and a new machine on each side.
    """
    return dict(state.shared.ghost.wrong).get("F1")


def _one_part_writes(state: State) -> str | None:
    """Two parts of a job never both write checkpoints."""
    return dict(state.shared.ghost.wrong).get("F2")


def _agreement(state: State) -> str | None:
    """No two terms with the same number are chosen."""
    positions = sorted(each.position for each in state.shared.ghost.chosen)
    twice = [each for each in positions if positions.count(each) > 1]
    return f"term {twice[0][1]} is chosen twice" if twice else None


SAFETY = (Invariant("F1", _one_part_commits), Invariant("F2", _one_part_writes), Invariant("F3", _agreement))


def _is_refilled(job: Job, term: Term) -> bool:
    """Whether a job with a folder has enough machines, among them a new one that the term lacks."""
    present = [who for who, own in enumerate(job.machines) if own.at == RUNNING]
    has_new = any(who not in (*term.voters, *job.ghost.chosen[0].voters) for who in present)
    return job.edition > 1 and job.folder is not None and has_new and len(present) >= max(job.least, 2)


def progress(budgets: Budgets, steps: Callable[[Job], Iterable[Move]]) -> Invariant:
    def check(state: State) -> str | None:
        """A job whose links work gets a store after any drains, and after the loss of one machine of three or more.

        With a folder it also does after the loss of one of two, and after any faults once new machines have come.
        """
        job = state.shared
        term = job.ghost.chosen[-1]
        running = [who for who in term.voters if job.machines[who].at == RUNNING]
        only_drains = (job.budgets.crashes, job.budgets.hangs) == (budgets.crashes, budgets.hangs)
        one_loss = len(running) >= len(term.voters) - 1 and (len(term.voters) >= 3 or job.folder)
        is_known = any(job.machines[who].term == term and not job.machines[who].is_spare for who in running)
        if not job.least or job.cut or not (_is_refilled(job, term) or (is_known and (only_drains or one_loss))):
            return None
        if (term.crew and job.crew(term.host) == term.crew) or any(steps(job)):
            return None
        return f"the machines {[who for who, own in enumerate(job.machines) if own.at == RUNNING]} wait for ever"

    return Invariant("F4", check)


def situations(machines: int, ballots: int, budgets: Budgets) -> tuple[Situation, ...]:
    def commits(holds: Callable[[Job, Term], object]) -> Callable[[State, Action, State], bool]:
        return lambda _, action, after: (
            action.name == "commit" and bool(holds(after.shared, after.shared.ghost.committed))
        )

    def moves_from(at: str) -> Callable[[State, Action, State], bool]:
        return commits(lambda job, term: term.generation and job.machines[0].at == at)

    def competes(before: State, action: Action, after: State) -> bool:
        return sum(own.proposal is not None for own in after.shared.machines) > 1

    losses = budgets.crashes + budgets.hangs + budgets.link_faults
    every = (
        ("a commit in a store that has moved", losses + budgets.leaves, commits(lambda _, term: term.generation)),
        ("the store moves away from a frozen host", budgets.hangs, moves_from(FROZEN)),
        ("a drained host hands over", budgets.leaves, moves_from(LEAVING)),
        ("the store moves away from a host that runs", budgets.link_faults, moves_from(RUNNING)),
        ("two ballots compete", budgets.link_faults, competes),
        (
            "the folder lets one machine go on",
            budgets.link_faults,
            commits(lambda job, term: term.voters == (1,) and job.reaches(1, FOLDER)),
        ),
        (
            "the vote of a spare moves the store",
            machines == 3 and losses,
            commits(lambda job, term: term.generation and job.machines[2].is_spare),
        ),
        (
            "a replacement forces a term",
            budgets.restarts and (budgets.link_faults or (losses and machines == 2)),
            commits(lambda _, term: term.forced),
        ),
    )
    return tuple(Situation(name, holds) for name, allowed, holds in every if allowed and min(machines, ballots) > 1)
