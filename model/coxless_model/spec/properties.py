"""The safety and liveness properties of the library's protocol, one function each.

Some properties can be read off a state. Others are about what has happened: the ghost (ghost.py) keeps their
violations. A *situation* is an event that a search has to reach, so that the properties do not hold vacuously.

The docstring of each invariant and goal is shown to the user as its meaning.
"""

from collections.abc import Callable, Hashable, Iterable, Iterator
from typing import Any, NamedTuple

from coxless_model.checker.system import Action, Goal, Invariant, Situation, State, Views
from coxless_model.spec.process import RUN_OVER, Process, Setting
from coxless_model.spec.sickness import EVICTED, may_evict
from coxless_model.spec.store import REGISTER, Key, Store, member_text
from coxless_model.spec.values import Epoch, listed_as

# --- Safety -----------------------------------------------------------------------------------------------------------


def processes(state: State) -> Iterator[tuple[int, Process]]:
    """Yield (rank, process) for every process in a model state."""
    for rank, local in enumerate(state.ranks):
        for process in local.processes:
            yield rank, process


def trains(p: Process) -> bool:
    """Return whether a process takes part in an iteration: it believes that it is a member, or trains anyway."""
    return (p.member or p.at == "arrive") and p.record is not None


def taking_part(state: State) -> Iterator[tuple[int, Process]]:
    """Yield each process that takes part in an iteration, with its rank."""
    return ((rank, p) for rank, p in processes(state) if trains(p))


def ghost_violation(state: State, name: str) -> str | None:
    """Return the message of a violation of property `name` recorded in the run so far, or None if there is none."""
    for wrong in state.shared.ghost.wrong:
        if wrong.property == name:
            return str(wrong.what.format(wrong.member and member_text(wrong.member)))
    return None


def agreement(state: State) -> str | None:
    """At most one decision per iteration.

    All who take part in iteration k have the same record of it and the same list, which is the one that the record
    names. Otherwise two parts of a job train
    iteration k with different members, and their models drift apart.
    """
    # The ghost checks that the store told them this record (`contradictions`).
    register = state.shared.store.get(REGISTER)
    seen: dict[int, tuple[int, Process]] = {}
    for rank, p in taking_part(state):
        assert p.record is not None
        other_rank, other = seen.setdefault(p.k, (rank, p))
        assert other.record is not None
        if not p.record.same(other.record) or p.members != other.members:
            return f"ranks {other_rank} and {rank} take part in iteration {p.k} with different records of it"
        if register is not None and register.iteration == p.k and not p.record.same(register):
            return f"rank {rank} takes part in iteration {p.k} with a record that the register does not have"
        if p.members != p.record.epoch.members:
            return f"rank {rank} takes part in iteration {p.k} with another list than its record names"
    return ghost_violation(state, "S1")


def no_gap_no_double(state: State) -> str | None:
    """Decisions are 1, 2, 3, ...: none is skipped, none is repeated.

    Otherwise a batch of data is trained twice, or never.
    """
    return ghost_violation(state, "S2")


def barrier(state: State) -> str | None:
    """Every participant arrived at the barrier before its iteration, and nobody is left out without a reason.

    The reasons are: it was silent for the timeout, it left, or a newer process that arrived has replaced it.
    Otherwise the job goes on with ranks that are missing (and hangs in its next collective), or drops a rank that had
    done its work.
    """
    return ghost_violation(state, "S3")


def membership(state: State) -> str | None:
    """A rank trains an iteration only as a participant of it.

    Otherwise a rank that was given up on sends its gradients all the same.
    """
    for rank, p in taking_part(state):
        assert p.record is not None and p.members is not None and p.me is not None
        if not listed_as(p.members, p.me) or not listed_as(p.record.epoch.members, p.me):
            return f"rank {rank} takes part in iteration {p.k}, in which it is not listed"
    return None


def monotonic(state: State) -> str | None:
    """The iterations in which a rank takes part only grow, over restarts too.

    Otherwise it trains old batches again and overwrites newer checkpoints.
    """
    return ghost_violation(state, "S5")


def one_incarnation(state: State) -> str | None:
    """At most one process of a rank takes part in an iteration. Otherwise two processes send as the same rank."""
    for rank, local in enumerate(state.ranks):
        iterations = [p.k for p in local.processes if trains(p)]
        if len(set(iterations)) < len(iterations):
            return f"two processes of rank {rank} take part in the same iteration"
    return ghost_violation(state, "S6")


TRAINING = ("arrive", "wake", "done")


def model_state(state: State) -> str | None:
    """A rank is listed as having the model state if, and only if, it has it.

    An iteration that keeps the membership list lists every member as having it. Otherwise a rank with a fresh model
    averages its gradients with the others, or has to send them its state. Or the state of a rank that has it is
    overwritten, and perhaps no copy is left.
    """
    for rank, local in enumerate(state.ranks):
        for p, truth in zip(local.processes, local.truths, strict=True):
            if not trains(p) or p.at not in TRAINING:
                continue
            listed = listed_as(p.record.epoch.members, p.me)
            if listed and (listed.holds or p.record.epoch.since < p.k) != truth.holds:
                return (
                    f"rank {rank} is taken {'not ' if truth.holds else ''}to hold the model state in iteration "
                    f"{p.k}, and it is not so"
                )
    return ghost_violation(state, "S7")


def commit(state: State) -> str | None:
    """An update is committed if, and only if, the step of every member that goes on worked.

    At least one member must go on. Otherwise the job keeps an update that one of its ranks never made, or discards work
    that all have done.
    """
    return ghost_violation(state, "S8")


def last_holder(state: State) -> str | None:
    """An eviction never removes the last holder of the model state.

    A member that is listed as a holder is left out, or killed, only if another holder has arrived at the same barrier.
    Otherwise one slow rank costs the job everything since its last checkpoint.
    """
    return ghost_violation(state, "S9")


def one_failure(state: State) -> str | None:
    """A cut link between two ranks fails no further iteration once the rank that is blamed has noticed it.

    That rank stays out, unless it has to vote after all or is restarted. Otherwise the iterations go on, and nothing is
    trained.
    """
    return ghost_violation(state, "L4")


def not_overlooked(state: State) -> str | None:
    """A live rank that has asked to join is listed for the next iteration.

    Also, no process ends unless another of its rank has taken its place. Otherwise a fast job
    could make a restarted rank wait forever.
    """
    return ghost_violation(state, "L2")


def bounded_store(state: State) -> str | None:
    """The number of keys does not grow with the number of iterations.

    A key may stay behind only while somebody has yet to delete it, or if a fault made its process forget it.
    Otherwise a long job fills the memory of its store.
    """
    old = garbage_keys(state.shared)
    if old is None:
        return None
    k, candidates = old
    alive = [process for local in state.ranks for process in cleaners(local)]
    queued = {key for process in alive for key in process.queue}
    needed = {epoch for process in alive for epoch in process.epochs}
    oldest = min([k, *(process.k for process in alive if process.k is not None)])

    def stale(key: Key) -> bool:
        if key[0] == "members":
            return all(key[1] not in (epoch, (epoch.since,)) for epoch in needed)
        # Somebody will still clean up the oldest barrier that a live process knows, the one before, and all later ones.
        return bool(key[1] < oldest - 1)

    left = [key[0] for key in candidates if key not in queued and stale(key)]
    return f"{len(left)} keys were left behind for good: {', '.join(left)}" if left else None


FOR_GOOD = ("register", "incarnation")
"""The kinds of store keys that are never deleted. Their number does not grow with the iterations."""


def garbage_keys(shared: Any) -> tuple[int, tuple[Key, ...]] | None:
    """Return (latest decided iteration, store keys left over from earlier iterations), or None if none is left over.

    The invariant that the store does not fill up checks that each such key is still needed or is about to be deleted.
    """
    register = shared.store.get(REGISTER)
    k = register.iteration if register is not None else 0
    current = () if register is None else (register.epoch, (register.epoch.since,))
    candidates = tuple(
        key
        for key in shared.store.keys
        if key[0] not in FOR_GOOD
        if (key[1] not in current if key[0] == "members" else key[1] < k - 1)
        if key not in shared.leaked
    )
    return (k, candidates) if candidates else None


class Cleaner(NamedTuple):
    """The keys that one live process will still delete or need, for the check that the store does not fill up."""

    queue: tuple[Key, ...]
    k: int | None
    epochs: tuple[Epoch, ...]
    """The epochs whose membership lists the process needs, or may be about to propose."""


def cleaners(local: Any) -> tuple[Cleaner, ...]:
    return tuple(
        Cleaner(p.queue, None if p.record is None else p.k, (() if p.record is None else (p.record.epoch,)) + p.wrote)
        for p in local.processes
        if p.at not in ("stopped", "left")
    )


def leak(p: Process, store: Store) -> tuple[Key, ...]:
    """Return the keys that may stay in the store for good if this process crashes.

    These are the keys that it had yet to delete, those that it may have written after the others had cleaned up, and
    its old membership list if a newer iteration has been decided without its knowing.
    """
    register = store.get(REGISTER)
    late = () if p.record is None else tuple((kind, k) for k in (p.k - 1, p.k) for kind in ("count", "full", "arrived"))
    lists = tuple(("members", epoch) for epoch in p.wrote)
    if p.record is not None and register is not None and register.iteration > p.k:
        lists += (("members", p.record.epoch),)
    return present(store, (*p.queue, *late, *lists))


def present(store: Store, wanted: Iterable[Key]) -> tuple[Key, ...]:
    """Return those keys of `wanted` that exist in the store.

    Each is looked up separately, so that the model checker does not see a dependency on the store's other keys.
    """
    return tuple(key for key in wanted if store.get(key) is not None)


def register_and_violations(shared: Any) -> Hashable:
    """Return what all invariants but L3 read of the global state: the latest decision and the recorded violations."""
    return shared.store.get(REGISTER), shared.ghost.wrong


def parts_taken(local: Any) -> Hashable:
    """Return the part of a rank's state, `local`, that all invariants but L3 read.

    For each process that takes part in an iteration, that is its identity, the decision and members that it knows,
    whether it really has the model state, and whether it is training.
    """
    return tuple(
        (p.me, p.record and p.record.lowered(), p.members, truth.holds, p.at in TRAINING)
        for p, truth in zip(local.processes, local.truths, strict=True)
        if trains(p)
    )


TAKING_PART = Views(register_and_violations, parts_taken)
GARBAGE = Views(garbage_keys, cleaners)

INVARIANTS = (
    Invariant("S1", agreement, TAKING_PART),
    Invariant("S2", no_gap_no_double, TAKING_PART),
    Invariant("S3", barrier, TAKING_PART),
    Invariant("S4", membership, TAKING_PART),
    Invariant("S5", monotonic, TAKING_PART),
    Invariant("S6", one_incarnation, TAKING_PART),
    Invariant("S7", model_state, TAKING_PART),
    Invariant("S8", commit, TAKING_PART),
    Invariant("L2", not_overlooked, TAKING_PART),
    Invariant("L3", bounded_store, GARBAGE),
)
OF_EVICTIONS = (Invariant("S9", last_holder, TAKING_PART), Invariant("L4", one_failure, TAKING_PART))
"""The properties of evictions, which are checked only if the model allows a gray failure, such as a hang."""

# --- Liveness ---------------------------------------------------------------------------------------------------------


def out_of_action(state: State, rank: int, p: Process) -> bool:
    """Return whether a process hangs or is excluded for a cut network link, so that liveness checks ignore it."""
    sickness = state.shared.sickness
    left_behind = p.me in sickness.aside and state.shared.ghost.decided > p.k
    return p.me in sickness.hung or (left_behind and sickness.blames(rank))


def in_action(state: State) -> Iterator[tuple[int, Process]]:
    return ((rank, p) for rank, p in processes(state) if not out_of_action(state, rank, p))


def nobody_may_evict(state: State) -> bool:
    """Return whether a member hangs and all the others lack the model state.

    They must then wait for it, since evicting it would lose the last copy of that state (property S9).
    """
    hung = state.shared.sickness.hung
    current = [p for _, p in taking_part(state) if p.k == state.shared.ghost.decided]
    return any(p.me in hung for p in current) and not any(may_evict(p) for p in current if p.me not in hung)


def goals(min_ranks: int) -> tuple[Goal, ...]:
    """Return the liveness properties: the job advances (L1), and a restarted rank takes part again (L2)."""

    def too_few(state: State) -> bool:
        alive = {rank for rank, p in in_action(state) if p.at not in ("stopped", "left")}
        return len(alive) < min_ranks or state.shared.ghost.void or nobody_may_evict(state)

    def advanced(state: State) -> bool:
        """If one rank stays alive (and at least min_ranks do) the iteration advances.

        Otherwise the job hangs, and pays for its machines until somebody looks.
        """
        return all(p.at in RUN_OVER for _, p in in_action(state))

    def takes_part(state: State) -> bool:
        """A rank that restarts and stays alive takes part again, or sees the run end.

        Otherwise a restart is worth nothing.
        """
        return all(p.member or p.at in RUN_OVER for _, p in in_action(state))

    return (Goal("L1", advanced, too_few), Goal("L2", takes_part, too_few))


# --- Situations -------------------------------------------------------------------------------------------------------
# A search that never met a lost race proves little about races. Which situations can occur depends on the budgets for
# faults and on the number of iterations.


def situations(setting: Setting, budgets: Any) -> tuple[Situation, ...]:
    """Return the events that a search of this model has to reach, such as a rejoin, so that it is not vacuous.

    They depend on the job's size and on `budgets`, the number of faults allowed of each kind.
    """
    return tuple(_wanted(setting, budgets))


def _wanted(setting: Setting, budgets: Any) -> Iterator[Situation]:
    several, longer = setting.ranks > 1, setting.iterations > 1
    if several:
        yield Situation("a lost race", lost_race)
    if longer:
        yield Situation("a fast close", won("propose_same_epoch", 2))
    if budgets.failed_votes and longer:
        yield Situation("a failed vote", failed_vote)
        yield Situation("an attention close", attention_close)
    fewer = setting.min_ranks < setting.ranks  # may go on
    if several and longer and fewer and (budgets.suspicions or budgets.crashes):
        yield Situation("a slow close", slow_close)
    if several and fewer and setting.iterations > 2 and budgets.suspicions:
        yield Situation("a fenced zombie", fenced_zombie)
    if several and longer and budgets.crashes and budgets.restarts:
        yield Situation("a rejoin", rejoin)
    if several and budgets.second_processes:
        yield Situation("a superseded process", superseded)
    if budgets.lost_replies and longer:
        yield Situation(
            "an arrival whose reply was lost", lambda _, action, __: action[1::3] == ("arrive", "reply lost")
        )
        yield Situation("a recovered proposal", recovered_proposal)
    if budgets.store_losses and longer:
        yield Situation(
            "a restored register", lambda _, action, __: action.name == "restore_register" and worked(action)
        )
    if budgets.spared_wakes:
        yield Situation("a spared wake", lambda _, action, __: "spared" in action.note)
    if budgets.stale_reads:
        yield Situation("a stale answer", lambda _, action, __: "stale" in action.note)
    if budgets.monotonic_stale_reads and several:
        yield Situation("an answer from behind", lambda _, action, __: "behind" in action.note)
    if several and longer and fewer and (budgets.hangs or budgets.link_faults or budgets.wrong_blames):
        yield Situation("an eviction", lambda _, action, __: EVICTED in action.note)
    if several and fewer and setting.iterations > 2 and budgets.link_faults:
        yield Situation("an update that counts while a link is cut", commit_in_spite_of_a_cut)
    if several and fewer and budgets.join_timeouts:
        yield Situation("a founding without everyone", founded_without(setting.ranks))


def expected(setting: Setting, budgets: Any) -> tuple[str, ...]:
    """Return the names of the actions that a search of this model should take at least once, for its coverage report.

    `budgets` is the number of faults allowed of each kind. An action that is never taken is no error: it shows that the
    job or those numbers are too small for it.
    """
    several, longer, losing = setting.ranks > 1, setting.iterations > 1, budgets.store_losses > 0
    again = bool(budgets.crashes and budgets.restarts)
    wanted = {
        "take_incarnation": True,
        "create_register": True,
        "read_members": longer and (again or budgets.suspicions > 0),
        "check_incarnation": budgets.second_processes > 0 or (losing and again),
        "renew_incarnation": losing and (again or budgets.second_processes > 0),
        "sign": True,
        "raise_attention": longer and (again or budgets.failed_votes > 0),
        "arrive": longer,
        "await_barrier": several and longer,
        "await_full": several,
        "propose_same_epoch": longer,
        "read_register": several,
        "read_arrived": True,
        "read_heartbeat": several and longer,
        "write_members": True,
        "propose_new_epoch": True,
        "wake": True,
        "clean_up": longer,
        "restore_members": losing and longer,
        "restore_register": losing and longer,
        "crash": budgets.crashes > 0,
        "restart": again,
        "second_process": budgets.second_processes > 0,
        "leave": budgets.leaves > 0 and longer,
        "go_stale": budgets.crashes > 0,
        "mark_dead": bool(budgets.dead_marks and budgets.crashes),
        "lose_store": losing,
        "join_timeout": budgets.join_timeouts > 0,
        "fall_behind": budgets.monotonic_stale_reads > 0,
        "hang": budgets.hangs > 0 and longer,
        "wake_up": budgets.hangs > 0 and longer,
        "restart_hung": budgets.hangs > 0 and several and longer,
        "cut_link": budgets.link_faults > 0 and several,
        "heal_link": budgets.link_faults > 0 and several,
        "step_aside": budgets.link_faults > 0 and several and longer,
        "blame_itself": budgets.wrong_blames > 0 and longer,
    }
    return tuple(name for name, whether in wanted.items() if whether)


def worked(action: Action) -> bool:
    """Return whether the action is a compare_set that succeeded."""
    return action.op is not None and action.op[0] == "compare_set" and action.result == action.op[3]


def won(step: str, iteration: int) -> Callable[[State, Action, State], bool]:
    """Return a predicate for actions in which the protocol step `step` wins the race to decide an iteration.

    Only iterations numbered `iteration` or higher count.
    """
    return lambda _, action, __: (
        action.name == step and worked(action) and action.op is not None and action.op[3].iteration >= iteration
    )


def lost_race(before: State, action: Action, after: State) -> bool:
    """Return whether the action is a proposal that fails because another rank decided the same iteration first."""
    if not action.name.startswith("propose_") or worked(action) or action.op is None or action.result is None:
        return False
    result: Any = action.result
    return bool(result.iteration == action.op[3].iteration)


def failed_vote(before: State, action: Action, after: State) -> bool:
    """Return whether the action decides that the update of a trained iteration is discarded."""
    return won("propose_new_epoch", 2)(before, action, after) and action.op is not None and not action.op[3].committed


def attention_close(before: State, action: Action, after: State) -> bool:
    """Return whether the action decides an iteration, other than the first, after a rank has failed or asked to join.

    Such a rank has set the `attention` bit in the previous decision, which is what this tests.
    """
    return won("propose_new_epoch", 2)(before, action, after) and action.op is not None and bool(action.op[2].attention)


def slow_close(before: State, action: Action, after: State) -> bool:
    """Return whether the action decides an iteration, other than the first, with a newly written membership list."""
    return won("propose_new_epoch", 2)(before, action, after) and any(
        p.at == "wake" for p in after.ranks[action.rank].processes
    )


def commit_in_spite_of_a_cut(before: State, action: Action, after: State) -> bool:
    """Return whether the action commits a training update while a rank is excluded for a cut network link."""
    decides = action.name.startswith("propose_") and worked(action) and action.op is not None
    if not decides or action.op is None or not action.op[3].committed:
        return False
    return any(blamed.iteration < action.op[2].iteration for blamed in before.shared.sickness.blamed)


def fenced_zombie(before: State, action: Action, after: State) -> bool:
    """Return whether in this action a member that was wrongly taken for dead finds out, and joins again."""
    then, now = before.ranks[action.rank].processes, after.ranks[action.rank].processes
    return len(then) == len(now) == 1 and then[0].member and not now[0].member and now[0].at in ("sign", "read_members")


def rejoin(before: State, action: Action, after: State) -> bool:
    """Return whether after this action a restarted rank takes part again."""
    return (
        any(p.member and p.me.number > 1 and p.k > 1 for p in after.ranks[action.rank].processes)
        if action.rank >= 0
        else False
    )


def superseded(before: State, action: Action, after: State) -> bool:
    """Return whether in this action an old process stops because a newer one of its rank has taken over."""
    if action.rank < 0 or action.name not in ("read_arrived", "check_incarnation"):
        return False
    return len(after.ranks[action.rank].processes) < len(before.ranks[action.rank].processes)


def recovered_proposal(before: State, action: Action, after: State) -> bool:
    """Return whether in this action a rank whose reply was lost finds out from the store that its proposal won."""
    result: Any = action.result
    now = after.ranks[action.rank].processes[0] if action.rank >= 0 and after.ranks[action.rank].processes else None
    return (
        action.name == "read_register"
        and now is not None
        and now.member
        and now.record == result
        and result.winner == now.me
    )


def founded_without(ranks: int) -> Callable[[State, Action, State], bool]:
    """Return a predicate for actions that start the job's first iteration with fewer than `ranks` members."""

    def holds(before: State, action: Action, after: State) -> bool:
        found = (
            action.name == "propose_new_epoch"
            and worked(action)
            and action.op is not None
            and action.op[3].iteration == 1
        )
        return found and action.op is not None and len(action.op[3].epoch.members) < ranks

    return holds
