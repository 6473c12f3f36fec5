"""The properties of mirrored savepoints, the ghost that they need, and the situations that a search has to reach."""

from collections.abc import Callable, Collection, Iterator

from coxless_model.checker.system import Action, Goal, Invariant, Situation, State
from coxless_model.savepoints.mirrors import waits
from coxless_model.savepoints.mirrors.planning import TRIAL
from coxless_model.savepoints.mirrors.state import (
    COMMIT,
    FAIL,
    FAILED,
    FINISH,
    KILL,
    LOAD,
    PULL,
    PULLING,
    SET_UP,
    START,
    STOP,
    WAIT,
    WRITE,
    Budgets,
    Ghost,
    Job,
    Plan,
    Saved,
)


def is_whole(job: Job, saved: Saved) -> bool:
    return len({part for who in job.present for part in job.machines[who].parts(saved)}) == saved.ranks


def after_loss(ghost: Ghost, who: int) -> Ghost:
    if who not in ghost.holders:
        return ghost
    holders = ghost.holders - {who} if ghost.tolerated else frozenset()
    return ghost._replace(holders=holders, tolerated=ghost.tolerated - 1)


def after_deletion(job: Job, saved: Saved) -> Ghost:
    if job.checkpoint and job.checkpoint.saved.tick >= saved.tick:
        return job.ghost
    return job.ghost._replace(wrong=(("M12", f"the rescued copy of {saved} is deleted, and no checkpoint has it"),))


def _restored(job: Job, saved: Saved, machines: Collection[int]) -> Ghost:
    ghost = job.ghost._replace(last=saved, holders=frozenset(machines), tolerated=int(len(machines) > 1))
    for who in set(machines) - set(job.present):  # lost after its vote
        ghost = after_loss(ghost, who)
    return ghost


def after_commit(job: Job) -> Ghost:
    first, *others = sorted({each for each in job.votes if isinstance(each, int)})
    ghost = _restored(job, job.saved_at(first), job.ring)
    wrong = tuple(("M5", f"one commit has votes for the ticks {first} and {other}") for other in others)
    return ghost._replace(commits=(*ghost.commits, job.saved_at(first)), wrong=wrong)


def after_planning(job: Job, plan: Plan) -> Ghost:
    """A job that waits for one replacement has not shrunk."""
    lacking = len(job.machines) - len(plan.machines) + len(plan.departures)
    resized = job.ghost.resized or lacking > (0 if plan.action == START else 1)
    writers = tuple(who for who in plan.machines if job.machines[who].candidate and plan.action == COMMIT)
    return job.ghost._replace(resized=resized, writers=writers, wrong=tuple(_flaws(job, plan)))


def _flaws(job: Job, plan: Plan) -> Iterator[tuple[str, str]]:
    saved, ghost, stored = plan.saved, job.ghost, job.checkpoint
    known = {each.saved for who in job.present for each in job.machines[who].copies if each.committed}
    best = max((each for each in known if is_whole(job, each)), default=None)
    if plan.action == START and (saved != best or (saved and saved not in ghost.commits)):
        yield "M1", f"{saved} is resumed, and the last whole commit is {best}"
    if plan.action == START and saved is None and (known or job.progress):
        yield "M3", f"the job starts from step 0, after {ghost.last}"
    # A job also fails if its machines are broken, and then keeps its state.
    gives_up = plan.action == FAIL and not any(
        job.machines[who].broken or job.machines[who].ending for who in job.present
    )
    if ghost.last and ghost.tolerated >= 0 and (gives_up or not saved or saved.tick < ghost.last.tick):
        yield "M4", f"the plan is to {plan.action} with {saved}, and {ghost.last} should have survived"
    if plan.action == LOAD and not (stored and stored.saved == saved and len(stored.parts) == stored.saved.ranks):
        yield "M7", f"{saved} is loaded, and the folder has {stored}"
    if stored and best is None and (plan.action == START or gives_up):
        yield "M7", f"the checkpoint of {stored.saved} is not used"
    is_handed_over = stored and any(job.machines[who].uploaded == stored.saved for who in job.present)
    if plan.action == START and stored and saved and saved < stored.saved and is_handed_over:
        yield "M9", f"{saved} is resumed, and the hand-over has written {stored.saved}"
    were_away = all(own.was_away for own in (job.machines[who] for who in job.present) if own.copies)
    if plan.action == START and stored and saved and saved < stored.saved and were_away and job.edition > 1:
        yield "M11", f"{saved} is resumed by machines that were left behind, and the folder has {stored.saved}"


def with_newest(job: Job, action: Action) -> Job:
    """Keep `ghost.newest` after a step."""
    newest, ring = job.ghost.newest, [job.machines[each] for each in job.ring]
    if action.name in ("crash", "suspect", "dismiss"):
        newest = 0
    elif action.name == "write" and all(own.round == action.result and own.phase != FAILED for own in ring):
        newest = ring[0].round
    elif any(own.phase == FAILED and own.round == newest for own in ring):
        newest = job.ghost.last.tick if job.ghost.last and job.ghost.tolerated >= 0 else 0
    return job if newest == job.ghost.newest else job._replace(ghost=job.ghost._replace(newest=newest))


def after_plan(job: Job, plan: Plan) -> Ghost:
    """When it counts."""
    stayers, ghost = set(plan.machines) - set(plan.departures), job.ghost
    if plan.saved and plan.action in (START, WAIT):
        if len(plan.parts) == plan.saved.ranks:
            ghost = _restored(job, plan.saved, stayers)
        for part, _, keepers in plan.parts:
            have = stayers.intersection(keepers)
            have -= {who for who in job.present if part not in job.machines[who].parts(plan.saved)}
            if len(have) < min(2, len(stayers)):
                ghost = ghost._replace(wrong=(("M2", f"part {part} stays only on the machines {sorted(have)}"),))
    elif plan.action == LOAD:
        ghost = ghost._replace(last=plan.saved, holders=frozenset(), tolerated=-1)
        if plan.saved and plan.saved not in ghost.commits:  # a candidate is committed by its manifest
            ghost = ghost._replace(commits=(*ghost.commits, plan.saved))
    elif plan.saved and plan.action == COMMIT:
        ghost = _restored(job, plan.saved, ghost.writers)._replace(commits=(*ghost.commits, plan.saved))
    return ghost


def _noted(name: str, meaning: str) -> Invariant:
    def check(state: State) -> str | None:
        return dict(state.shared.ghost.wrong).get(name)

    check.__doc__ = meaning
    return Invariant(name, check)


def _survives(state: State) -> str | None:
    """The job resumes its last savepoint, unless it loses two machines before that is mirrored again.

    Only a lost machine that held a part of it counts: not a hand-over, a failed rank or a machine that joined later.
    """
    ghost = state.shared.ghost
    if ghost.tolerated >= 0 and not is_whole(state.shared, ghost.last):
        return f"a part of {ghost.last} is on no member"
    return dict(ghost.wrong).get("M4")


def _nothing_torn(state: State) -> str | None:
    """No copy of a committed savepoint is torn."""
    for who, own in enumerate(state.shared.machines):
        for copy in own.copies:
            if copy.torn and copy.saved in state.shared.ghost.commits:
                return f"machine {who} has a torn copy of {copy.saved}"
    return None


def _four_parts(state: State) -> str | None:
    """A machine holds at most four parts, unless the job has shrunk, or it was left behind since its last start."""
    for who, own in enumerate(() if state.shared.ghost.resized else state.shared.machines):
        if (count := sum(len(each.parts) for each in own.copies)) > 4 and not own.was_away:
            return f"machine {who} holds {count} parts"
    return None


def _keeps_newest(state: State) -> str | None:
    """A job that ends or is stopped keeps its newest whole state, committed or not."""
    job = state.shared
    if job.ended and job.edition > 1:
        kept = max((each.tick for each in (job.checkpoint and job.checkpoint.saved, job.rescued) if each), default=0)
        last = job.ghost.last.tick if job.ghost.last and job.ghost.tolerated >= 0 else 0
        if kept < (newest := max(job.ghost.newest, last)):
            written = f"only tick {kept}" if kept else "nothing"
            return f"the job has {job.outcome} at tick {newest}, and {written} is written"
    return dict(job.ghost.wrong).get("M9")


def _on_evidence(state: State) -> str | None:
    """A checkpoint is announced, a rescued copy is deleted, or a job exits with 0, only for a confirmed checkpoint."""
    job, checkpoint = state.shared, state.shared.checkpoint
    if checkpoint and checkpoint.torn:
        return f"the checkpoint of {checkpoint.saved} is announced, and the storage lacks its bytes"
    if job.success and not (checkpoint and checkpoint.saved.tick >= job.success.tick):
        return f"the job exits with 0, and no checkpoint has {job.success}"
    return dict(job.ghost.wrong).get("M12")


def no_endless_wait(ticks: int, missing: str) -> Invariant:
    def check(state: State) -> str | None:
        """Each wait either sees progress, or ends at a deadline that names it."""
        for who, own in enumerate(state.shared.machines):
            if own.stalled and not (
                waits.is_in_vote(state.shared, who) or any(waits.deadline(state.shared, who, ticks, missing))
            ):
                return f"machine {who} waits for its {own.stalled} without a deadline"
        return None

    return Invariant("M10", check)


def _ended(state: State) -> bool:
    """The job finishes, stops or fails with an error, unless no machine is left."""
    return bool(state.shared.ended)


NO_OLD_MEMORY = _noted("M11", "The memory of machines that were left behind never wins over a newer checkpoint.")
ON_EVIDENCE = Invariant("M12", _on_evidence)
INVARIANTS = (
    _noted("M1", "The savepoint that is resumed was committed and is whole, and no member knows of a later such one."),
    _noted("M2", "When a plan to start or to wait counts, each part is on two machines that stay, or on the only one."),
    _noted("M3", "A job never starts from step 0 if a member or the store knows of a commit."),
    Invariant("M4", _survives),
    _noted("M5", "All yes votes of a commit are for one boundary."),
    Invariant("M6", _nothing_torn),
    _noted("M7", "If no savepoint is whole, the checkpoint is loaded, and it has all its parts."),
    Invariant("M8", _four_parts),
    Invariant("M9", _keeps_newest),
)
GOAL = Goal("L1", _ended, lambda state: not state.shared.present)


def situations(machines: int, ticks: int, budgets: Budgets) -> tuple[Situation, ...]:
    """Those that the bounds allow."""

    def at(name: str, holds: Callable[[Job, Action], object]) -> Callable[[State, Action, State], bool]:
        return lambda before, action, _: action.name == name and bool(holds(before.shared, action))

    def plans(kind: str, holds: Callable[[Job, Plan], object] = lambda *_: True) -> Callable[..., bool]:
        return at("vote_ready", lambda job, _: (p := job.plan) and p.saved and p.action == kind and holds(job, p))

    def is_pulled(job: Job, action: Action) -> bool:
        pullers = (rank for rank, who in enumerate(job.ring) if job.machines[who].phase == PULLING)
        return any(job.ring[rank - 1] == action.rank for rank in pullers)

    def is_half_learnt(job: Job, _: Action) -> object:
        return job.decision and job.decision.counts and not job.plan and any(each.informed for each in job.machines)

    def is_new(job: Job, action: Action) -> object:
        return job.ghost.holders and action.rank not in job.ghost.holders and job.machines[action.rank].copies

    def in_doubt(job: Job, plan: Plan) -> bool:
        return any((copy := job.machines[who].copy(plan.saved)) and not copy.committed for who in job.present)

    def is_torn(job: Job, action: Action) -> bool:
        return any(each.torn for each in job.machines[action.rank].copies)

    def takes_over(job: Job, _: Plan) -> bool:
        return any(own.candidate for own in job.machines)

    def cancels(before: State, action: Action, after: State) -> bool:
        then, now = (each.shared.machines[action.rank].writes[:1] for each in (before, after))
        return action.name == "read_plan" and bool(then and now) and then != now

    def is_uploaded(job: Job, plan: Plan) -> bool:
        return any(own.uploaded == plan.saved for own in job.machines)

    def completes(_: Job, plan: Plan) -> bool:
        return plan.completes

    def times_out(wait: str) -> Callable[..., bool]:
        return at("deadline", lambda _, action: action.result == wait)

    crashes, leaves, missed = budgets.crashes, budgets.leaves, budgets.failed_votes and budgets.lost_replies
    both = crashes > 1 and (machines > 2 or budgets.restarts)
    possible = (
        ("a commit", True, at("learn", lambda job, _: job.ghost.commits)),
        ("a loss during a pull", crashes, at("crash", is_pulled)),
        ("a loss when only some know of a commit", crashes, at("crash", is_half_learnt)),
        ("a start with fewer machines", crashes, plans(START, lambda _, plan: len(plan.machines) < machines)),
        ("a loss of the replacement", crashes > 1 and budgets.restarts, at("crash", is_new)),
        ("a loss of the source of a fetch", both, at("fail_fetch", lambda job, _: job.present != job.members)),
        ("a checkpoint is loaded", both, plans(LOAD)),
        ("the error without a checkpoint", both, at("vote_ready", lambda job, _: job.plan and job.plan.action == FAIL)),
        ("lost parts are in the folder", both and machines > 2 and budgets.restarts, plans(WAIT, completes)),
        ("a copy in doubt is resumed", budgets.suspicions, plans(START, in_doubt)),
        ("a trial", budgets.hangs, at("plan", lambda job, action: job.ghost.last and action.result == TRIAL)),
        ("a yes for a torn mirror", missed and ticks > 1 and machines > 2, at("vote_yes", is_torn)),
        ("a hand-over", leaves, plans(WAIT, lambda _, plan: len(plan.departures) == min(leaves, machines - 1))),
        ("all leave", leaves >= machines, plans(STOP)),
        ("an end during a mirror", True, plans(FINISH, takes_over)),
        ("a stop of all during a mirror", leaves >= machines, plans(STOP, takes_over)),
        ("a hand-over during a mirror", leaves, plans(COMMIT, lambda _, plan: plan.uploads)),
        ("a hand-over through the folder", leaves and crashes, plans(LOAD, is_uploaded)),
        ("a last write during an upload", (leaves or budgets.stalls) and ticks > 1, cancels),
        ("a dropped upload", budgets.stalls, at("drop_upload", lambda *_: True)),
        ("a dismissal", crashes and budgets.suspicions, at("dismiss", lambda *_: True)),
        ("a rescue", budgets.stalls, lambda _, __, after: after.shared.rescued is not None),
        *((f"the deadline of a {each}", budgets.stalls, times_out(each)) for each in (PULL, WRITE, KILL, SET_UP)),
    )
    return tuple(Situation(name, holds) for name, allowed, holds in possible[: None if machines > 1 else 1] if allowed)
