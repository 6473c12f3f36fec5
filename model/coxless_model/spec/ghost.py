"""Ghost state: the history of a run, which the protocol's properties read and no process can see or change.

Some properties can be read off a state (properties.py). Others are about what has happened. For those the ghost keeps
the highest decided iteration, who has arrived at the open barrier, and how the training step of each went. When a step
breaks a property, the ghost keeps the violation.

The ghost judges by what happened on the store and in the environment, never by what a process believes or says. A
suspected rank, for example, is one for which the store answered "silent". `GroundTruth` holds what is true of one
process: how its training step went, whether it has the model state, and what the store told it. A wrong protocol can
spoil what the process itself knows (`flag`, `holds`, `record`, `join_timeout`), but not its `GroundTruth`. In the
correct protocol both agree, so the separation adds no states.

What each property reads, and in brackets the mutants that would pass if it believed the process instead:

- S1: every change of the register, and the store's answer from which a process took its record (`raise_compare`,
  `restore_as_decided`, `own_proposal`).
- S2: every change of the register, against the highest iteration decided. A deleted register counts once the job is
  founded again.
- S3: which process was counted or signed, and whether its step was over (`own_name`, `finish_step`); what the store
  told the closer about a heartbeat since it last read `arrived`; whether the join timeout has passed (`await_ranks`).
- S4: every process that trains, whether or not it says that it takes part (`train_listed`).
- S5: the iterations in which the processes of a rank took part, by records that S1 has checked.
- S6: all processes, the lists, and every change of a name (`keep_name`). An older process may come back once the newer
  one has died and is in no list; S5 holds for it.
- S7: whether a step of the process has worked, and it has missed no iteration since (`outdated_state`).
- S8: how each step went, not what was signed (`keep_vote`).
- L1, L2: whether the record that a finished process saw is the last one (`end_of_run`); whose increment of
  the counter made a process stop (`renew_again`).
- L3: every key but the register and the counters. Only deletions lost with a process or a connection are excused
  (`keep_queue`).

Two things are taken from the process, since nobody else knows them: that it takes part (`member`), and which lists it
wrote (`wrote`).
"""

from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

from coxless_model.checker.system import Action
from coxless_model.spec.process import RUN_OVER, Move, Process, Setting, arrived_key
from coxless_model.spec.store import REGISTER, Operation, Store
from coxless_model.spec.values import Member, Record, Signature, Signatures, names, newer, worst


class Violation(NamedTuple):
    """A violation of a property, with a message that says what happened."""

    property: str
    what: str
    """The message, with {} in place of `member`. Symmetry reduction could not rename a rank inside a string."""
    member: Member | None = None


class GroundTruth(NamedTuple):
    """The model's own account of one process: whether its training step worked, and whether it has the model state.

    The invariants compare this with what the process believes, which a buggy protocol may get wrong.
    """

    went: str = ""
    """The result of the training step: o if it worked, f if it failed; empty while the process trains or joins."""
    holds: bool = False
    """Whether the process has the model state: one of its steps has worked, and it has missed no iteration since."""
    told: Record | None = None
    """The last decision that the store sent the process, if newer than the one that it has accepted.

    A broken connection clears it, since the process then forgets that value too.
    """
    waited: bool = False
    """Whether the process's join timeout has passed while it waits for the job's first iteration."""
    overtaken_on: int = 0
    """The restarted store on which another process of the rank has taken a higher number and lost the reply; else 0.

    That process is the newer one, although it does not know its number.
    """

    @property
    def flag(self) -> str:
        """The correct vote for the process now: o (step worked), f (failed) or j (it lacks the model state)."""
        return "o" if self.went == "o" else "f" if self.holds else "j"


def voted(truth: GroundTruth, p: Process, move: Move) -> GroundTruth:
    """Return `truth`, the model's own account of process `p`, updated with whether its training step worked.

    It changes only if the store operation `move` ends the training step. A step that has failed stays failed.
    """
    failed = move.cost == "failed_votes"
    if not failed and (p.at != "arrive" or move.name == "clean_up"):
        return truth
    worked = not failed and truth.went != "f"
    return truth._replace(went="o" if worked else "f", holds=truth.holds or worked)


BREAKING = ("connection lost", "reply lost", "not applied")


def broke(action: Action) -> bool:
    """Return whether the process noticed in this action that its connection broke."""
    unnoticed = action.op is not None and action.op[0] in ("set", "append")
    return not unnoticed and any(word in action.note for word in BREAKING)


def answered(action: Action, store: Store) -> Record | None:
    """Return the iteration decision that the store sent to the process in this action, or None if it sent none.

    `store` is the store after the action. Some mutants write a decision with `set`, which has no reply. The written
    value then counts as the reply.
    """
    if action.op is None or action.op[1] != REGISTER:
        return None
    value = action.op[2] if action.op[0] == "set" else action.result
    # A compare_set of a missing key returns the expected value, and a `set` may have been lost. So check the store.
    there = action.op[0] == "read" or store.get(REGISTER) == value
    return value if isinstance(value, Record) and there else None


def accepts_other_record(before: Process, after: Process) -> bool:
    """Return whether a process adopts a different iteration decision in its step from state `before` to `after`."""
    return after.record is not None and (before.record is None or not after.record.same(before.record))


def truth_after(
    truth: GroundTruth, before: Process, after: Process, action: Action, told: Record | None
) -> GroundTruth:
    """Return `truth`, the model's own account of a process, updated for the store operation `action`.

    The account says whether its training step worked, whether it has the model state, and what the store last sent it.
    `before` and `after` are the process's states, and `told` is the iteration decision in the store's reply, if any.
    """
    overtaken_on = truth.overtaken_on if after.me == before.me and after.at not in RUN_OVER else 0
    if after.record is None:
        return GroundTruth(overtaken_on=overtaken_on)
    went, holds = truth.went, truth.holds
    if accepts_other_record(before, after):
        goes_on = before.member and after.member and after.k == before.k + 1
        went, holds = "", holds and goes_on
    latest = told or (None if broke(action) else truth.told)
    kept = latest.lowered() if latest is not None and latest.iteration > after.k else None
    same_founding = before.record is not None and before.record.generation == after.record.generation
    return GroundTruth(went, holds, kept, truth.waited and same_founding and not after.member, overtaken_on)


def overtaken(truth: GroundTruth, p: Process, store: Store) -> GroundTruth:
    """Return `truth`, the model's account of process `p`, after another process of its rank has lost its new number.

    That is: the other process has raised the rank's counter in `store`, and the reply was lost. Before a store loss
    this does not matter, since `p` reads the counter only after it has seen a process that is really newer.
    """
    if p.me is None or store.get(("incarnation", p.me.rank)) <= p.me.number:
        return truth
    return truth._replace(overtaken_on=store.instance)


def contradictions(
    truth: GroundTruth, before: Process, after: Process, action: Action, told: Record | None, last: int
) -> Iterator[Violation]:
    """Yield the property violations in one step of a process, such as accepting a decision that the store never sent.

    `before` and `after` are the process's states, and `truth` is the model's own account of it before the step. `told`
    is the iteration decision in the store's reply, if any, and `last` is the number of the run's last iteration.
    """
    latest = told or truth.told
    if accepts_other_record(before, after) and (latest is None or not latest.same(after.record)):  # type: ignore[arg-type]
        yield Violation("S1", f"{{}} goes by a record of iteration {after.k} that the store never told it", after.me)
    if before.at == "arrive" and truth.went and action.name != "clean_up":
        yield Violation("S5", f"{{}} trains iteration {before.k} a second time", before.me)
    if before.member and before.me is not None and after.me != before.me:
        yield Violation("S6", "{} takes another name though it takes part", before.me)
    if after.at == "done" and before.at != "done":
        seen = latest if after.record is None else after.record
        if seen is None or seen.iteration < last:
            yield Violation("L2", "{} ended as if the run were over", after.me)


class Silence(NamedTuple):
    """A record that member `by`, while trying to decide the next iteration, found no fresh heartbeat of member `of`."""

    by: Member
    of: Member


class Ghost(NamedTuple):
    """Ghost state: the facts about a run's past that the invariants check, which no process can read or change."""

    decided: int = 0
    """The highest iteration decided. A decision that the store lost before anyone learned it does not count."""
    learned: int = 0
    """The highest iteration in which anyone took part."""
    arrivals: Signatures = ()
    """The processes that have really arrived at the open barrier, each with the vote that it had to cast."""
    promised: tuple[Member, ...] = ()
    """The processes that have asked to join in time, so that the next decision must list them."""
    silent: tuple[Silence, ...] = ()
    losing: bool = False
    """Whether the store may lose its data in this run. The next four fields are kept only then."""
    knowers: tuple[Member, ...] = ()
    """The live, unsuspected members that know the last decision and took part in the iteration before it.

    Only they can be relied on to restore the register.
    """
    astray: tuple[Member, ...] = ()
    """The live members that were left out of a decision and do not know it yet."""
    adrift: bool = False
    """Whether the store has lost its data, and no rank has written the last decision back yet."""
    void: bool = False
    """Whether a store loss has happened that no live rank could repair. From then on nothing is guaranteed.

    This is the store-loss clause in docs/protocol.md.
    """
    wrong: tuple[Violation, ...] = ()
    """The violations of properties so far."""
    evicted: tuple[Silence, ...] = ()
    """The entries of `silent` that are evictions of live members."""


def observe(
    setting: Setting,
    ghost: Ghost,
    p: Process,
    truth: GroundTruth,
    op: Operation,
    stores: tuple[Store, Store],
    alive: Callable[[Member], bool],
) -> Ghost:
    """Return the run's history, `ghost`, updated for store operation `op` of process `p`, even if the reply is lost.

    `truth` is the model's own account of `p`, and `stores` holds the store before and after the operation.
    """
    match op:  # only a user's variant counts with `add`, or signs with `set`
        case ("barrier" | "add", ("count", _), _) if all(one.member != p.me for one in ghost.arrivals):
            return arriving(ghost, p, truth)
        case ("append" | "set", key, _) if key == arrived_key(setting, p.k):
            return arriving(replacing(ghost, p), p, truth)
        case ("append", _, _):
            return replacing(ghost, p)
        case (_, ("register",), *_):
            was, now = (store.get(REGISTER) for store in stores)
            if now is not None and was != now:
                return set_to(setting, ghost, p, truth, was, now, alive)
    return ghost


def arriving(ghost: Ghost, p: Process, truth: GroundTruth) -> Ghost:
    """Return the run's history, `ghost`, with the arrival of process `p` at the current barrier added.

    Nothing is added if `p` is at another barrier, or is still training according to `truth`, the model's account of it.
    """
    training = p.member and not truth.went
    if p.me is None or p.k != ghost.decided or training:
        return ghost
    return ghost._replace(arrivals=tuple(sorted({*ghost.arrivals, Signature(p.me, truth.flag)})))


def set_to(
    setting: Setting,
    ghost: Ghost,
    p: Process,
    truth: GroundTruth,
    was: Record | None,
    now: Record,
    alive: Callable[[Member], bool],
) -> Ghost:
    """Return the run's history, `ghost`, after process `p` has changed the store's latest decision from `was` to `now`.

    The change is classified as a request to join, a restore of lost data or a new decision, and any property that it
    violates is recorded. `was` is None if the key was missing. `truth` is the model's own account of `p`.
    """
    if was is not None and now.same(was):
        if now.attention and not p.member and p.me is not None:
            return ghost._replace(promised=tuple(sorted({*ghost.promised, p.me})))
        return ghost
    if p.at == "restore_register" and (was is None or was.iteration < now.iteration):
        if p.record is None or not now.same(p.record):
            ghost = with_violations(
                ghost,
                Violation("S1", f"{{}} puts back another record of iteration {now.iteration} than it goes by", p.me),
            )
        if now.iteration < ghost.learned:
            return ghost
        # Attention raised at an older register is for a closed barrier. That joiner signs again at the open one.
        back = ghost._replace(adrift=False, promised=())
        if now.iteration <= ghost.decided:
            return back
        # A joiner has restored a decision that none of its members had learned, so that decision counts after all.
        return back._replace(decided=now.iteration, arrivals=(), promised=(), silent=(), evicted=())
    if was is None:
        return (
            with_violations(ghost, Violation("S2", f"iteration {now.iteration} came from nowhere"))
            if now.iteration
            else ghost
        )
    return decision(setting, ghost, p, truth, was, now, alive)


def heard(setting: Setting, ghost: Ghost, p: Process, op: Operation, answer: Any) -> Ghost:
    """Return the run's history, `ghost`, updated with which members process `p` has found to have no fresh heartbeat.

    `answer` is the reply to the read `op`. If `op` reads the barrier's arrivals, `p` is beginning a new attempt to
    decide the next iteration, so its earlier findings are cleared.
    """
    assert p.me is not None
    if op[1] == arrived_key(setting, p.k):
        kept = tuple(each for each in ghost.silent if each.by != p.me)
        if kept == ghost.silent:
            return ghost
        return ghost._replace(silent=kept, evicted=tuple(each for each in ghost.evicted if each in kept))
    if op[1][0] == "heartbeat" and answer != "beating":
        told = ghost._replace(silent=tuple(sorted({*ghost.silent, Silence(p.me, op[1][1])})))
        return given_up(told, op[1][1]) if ghost.adrift else told
    return ghost


def evicted(ghost: Ghost, p: Process, member: Member) -> Ghost:
    """Return the run's history, `ghost`, recording that process `p` treats the live `member` as dead (evicts it)."""
    assert p.me is not None
    return ghost._replace(evicted=tuple(sorted({*ghost.evicted, Silence(p.me, member)})))


def decision(
    setting: Setting,
    ghost: Ghost,
    p: Process,
    truth: GroundTruth,
    was: Record,
    now: Record,
    alive: Callable[[Member], bool],
) -> Ghost:
    """Return the run's history, `ghost`, after process `p` has decided a new iteration, with any violations recorded.

    `was` and `now` are the store's previous and new decision. `truth` is the model's own account of `p`.
    """
    wrong = {*ghost.wrong, *_violations(setting, ghost, p, truth, was, now)}
    decided = max(ghost.decided, now.iteration)
    ghost = ghost._replace(decided=decided, arrivals=(), promised=(), silent=(), evicted=(), wrong=tuple(sorted(wrong)))
    left = {*names(was.epoch.members)} - {*names(now.epoch.members)} if ghost.losing else set()
    living = [member for member in left if alive(member)]
    return ghost._replace(astray=tuple(sorted({*ghost.astray, *living}))) if living else ghost


def _violations(
    setting: Setting, ghost: Ghost, p: Process, truth: GroundTruth, was: Record, now: Record
) -> Iterator[Violation]:
    if now.iteration <= ghost.decided:
        yield Violation("S2", f"iteration {now.iteration} was decided again")
    if now.iteration > ghost.decided + 1:
        yield Violation("S2", f"iteration {ghost.decided + 1} was skipped")
    flags = worst(ghost.arrivals)
    listed = names(now.epoch.members)
    for member in listed:
        if member not in flags:
            yield Violation(
                "S3", f"{{}} is listed for {now.iteration} without having arrived at the barrier before it", member
            )
    for member in names(was.epoch.members):
        replaced = any(newer(other, member) for other in listed)
        if member not in listed and not replaced and (p.me, member) not in ghost.silent:
            yield Violation("S3", f"{{}} was left out of {now.iteration} though it was not silent", member)
    if was.iteration == 0 and len(listed) < setting.ranks and not truth.waited:
        yield Violation("S3", "the job is founded without a rank that was never seen, before the join timeout")
    if len(listed) < setting.min_ranks:
        yield Violation("S3", f"iteration {now.iteration} has fewer than min_ranks participants")
    if len({member.rank for member in listed}) < len(listed):
        yield Violation("S6", f"two incarnations of one rank are listed for {now.iteration}")
    for member in listed:
        if any(newer(other, member) for other in names(was.epoch.members)):
            yield Violation("S6", f"{{}} is listed for {now.iteration} in the place of a newer incarnation", member)
    kept = now.epoch == was.epoch
    for member, holds in now.epoch.members:
        flag = flags.get(member)
        if flag is not None and (holds or kept) != (flag != "j"):
            yield Violation(
                "S7", f"{{}} arrived with {flag}, and is listed for {now.iteration} as if it had not", member
            )
    votes = [flags[member] for member in names(was.epoch.members) if member in listed and member in flags]
    good = bool(votes) and all(flag == "o" for flag in votes)
    if now.committed != good:
        counts = "counts" if now.committed else "does not count"
        yield Violation(
            "S8", f"iteration {now.iteration - 1} {counts}, with the votes {','.join(sorted(votes)) or 'of nobody'}"
        )
    for member, holds in was.epoch.members:
        holder = holds or was.epoch.since < was.iteration
        if holder and (p.me, member) in ghost.evicted and all(flags.get(other, "j") == "j" for other in listed):
            yield Violation("S9", f"{{}} is evicted from {now.iteration}, and nobody else holds the state", member)
    for member in ghost.promised:
        if member not in listed and not any(newer(other, member) for other in listed):
            yield Violation("L2", "{} had raised attention to join, and was overlooked", member)


def entered(ghost: Ghost, before: Process, after: Process, floor: int) -> Ghost:
    """Return the run's history, `ghost`, recording whether a process has just entered an iteration or asked to join.

    `before` and `after` are the process's states. `floor` is the highest iteration in which it, or an earlier process
    of its rank, took part. Entering an iteration that is not above `floor` is recorded as a violation.
    """
    assert after.record is not None
    assert before.record is not None
    if after.member and not (before.member and after.record.same(before.record)):
        assert after.me is not None
        if ghost.losing and after.k >= ghost.learned:
            before_that = ghost.knowers if after.k == ghost.learned else ()
            own = (after.me,) if before.member or after.k == 1 else ()
            ghost = ghost._replace(knowers=tuple(sorted({*before_that, *own})))
        if after.k > ghost.learned:
            ghost = ghost._replace(learned=after.k)
        if after.k <= floor:
            what = f"the rank of {{}} took part in iteration {floor}, and now takes part in {after.k}"
            return with_violations(ghost, Violation("S5", what, after.me))
    elif before.member and not after.member and before.me in ghost.astray:
        ghost = ghost._replace(astray=tuple(member for member in ghost.astray if member != before.me))
    if (
        after.at == "await_full"
        and before.at != "await_full"
        and not after.member
        and not after.record.attention
        and after.me
    ):
        return ghost._replace(promised=tuple(sorted({*ghost.promised, after.me})))
    return ghost


def with_violations(ghost: Ghost, *wrong: Violation) -> Ghost:
    return ghost._replace(wrong=tuple(sorted({*ghost.wrong, *wrong}))) if wrong else ghost


# --- The store-loss clause --------------------------------------------------------------------------------------------


def forgotten(ghost: Ghost) -> Ghost:
    """Return the run's history, `ghost`, after the store has lost its data.

    A decided iteration that no rank had entered yet counts as undecided, and all arrivals at the barrier are cleared.
    """
    ghost = ghost._replace(
        decided=ghost.learned, arrivals=(), promised=(), silent=(), evicted=(), adrift=ghost.learned > 0
    )
    return ghost._replace(void=True) if ghost.adrift and ghost.astray else _claimed(ghost)


def given_up(ghost: Ghost, member: Member | None) -> Ghost:
    """Return the run's history, `ghost`, with `member` no longer counted on to restore the store after a data loss.

    That happens when the member crashes, leaves or is replaced, or is suspected to be dead before a restore is done.
    """
    if member in ghost.astray:
        ghost = ghost._replace(astray=tuple(other for other in ghost.astray if other != member))
    if member not in ghost.knowers:
        return ghost
    return _claimed(ghost._replace(knowers=tuple(other for other in ghost.knowers if other != member)))


def replacing(ghost: Ghost, p: Process) -> Ghost:
    """Return the run's history, `ghost`, after process `p` has announced itself and so replaced others of its rank.

    If the store has lost its data and is not yet restored, the replaced processes are no longer counted on to restore
    it. Otherwise nothing changes.
    """
    if ghost.adrift and p.me is not None:
        for member in ghost.knowers:
            if member.rank == p.me.rank and member != p.me:
                ghost = given_up(ghost, member)
    return ghost


def founded_early(ghost: Ghost) -> Ghost:
    """Return the run's history, `ghost`, after a process has timed out waiting for all ranks at the job's start.

    If the store has lost its data and is not yet restored, the job may now start over from iteration 0. The history
    then records that the protocol's guarantees no longer apply.
    """
    return ghost._replace(void=True) if ghost.adrift else ghost


def _claimed(ghost: Ghost) -> Ghost:
    return ghost._replace(void=True) if ghost.adrift and not ghost.knowers else ghost
