"""Adds faults, heartbeats and store replies to the protocol's steps, to form a system for the model checker.

Each fault has a budget in the shared state. Once the budget is spent, the fault no longer happens. Some events are no
faults and may happen at any time: a patience or a join timeout runs out, or the heartbeat of a dead member goes stale.

Individual beats are not modelled. `read_heartbeat` gets its reply from what the environment knows of the member:

- alive: it is beating. With the fault of a wrong suspicion it is taken for silent.
- fading: it is dead, but its last heartbeat is still fresh.
- dead: a supervisor has marked it as dead.
- left: it left on purpose.
- silent: none of these.

A member that is alive is also taken for silent if it is evicted: sickness.py says when.
"""

from collections.abc import Hashable, Iterable, Iterator
from typing import Any, NamedTuple

from coxless_model.checker.collapse import Component, KeyedField, Layout
from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State, Step, StepKind
from coxless_model.spec import sickness as sick
from coxless_model.spec.ghost import (
    Ghost,
    GroundTruth,
    Violation,
    answered,
    broke,
    contradictions,
    entered,
    evicted,
    forgotten,
    founded_early,
    given_up,
    heard,
    observe,
    overtaken,
    truth_after,
    voted,
    with_violations,
)
from coxless_model.spec.process import BROKEN, NAMING, RUN_OVER, Move, Process, Setting, start
from coxless_model.spec.properties import INVARIANTS, OF_EVICTIONS, expected, goals, leak, present, situations
from coxless_model.spec.recovery import disconnected
from coxless_model.spec.stale_reads import (
    once_held,
    remembering,
    renamed_kept,
    renamed_past,
    shows_nothing,
    told,
    yet_to_read,
)
from coxless_model.spec.step_table import moves
from coxless_model.spec.store import (
    BLOCKING,
    EMPTY,
    PROBE,
    REPLYLESS,
    SILENT_WHEN_LOST,
    THERE,
    Kept,
    Key,
    Operation,
    Store,
    execute,
    lost,
)
from coxless_model.spec.values import Member, Perm, newer, rename, rename_key


class Budgets(NamedTuple):
    """How many faults of each kind may still happen in a run."""

    crashes: int = 0
    restarts: int = 0
    suspicions: int = 0
    failed_votes: int = 0
    lost_replies: int = 0
    store_losses: int = 0
    second_processes: int = 0
    leaves: int = 0
    dead_marks: int = 0
    clock_skews: int = 0
    """Suspicions caused by clock skew. Only a mutant compares the clocks of two hosts."""
    join_timeouts: int = 0
    spared_wakes: int = 0
    """How often the rank that decided an iteration may skip waking the others (`wake`), which is no fault.

    The library skips it when its clock shows that no wait can have timed out. The model has no clock, so a winner may
    skip it at any time.
    """
    stale_reads: int = 0
    """Reads or waits that get the answer of any earlier time."""
    monotonic_stale_reads: int = 0
    """Reads or waits that get the answer of an earlier time, but none older than the process's last reply."""
    hangs: int = 0
    """How often a member's training loop may hang while its heartbeats go on."""
    link_faults: int = 0
    """How often two ranks may lose the link between them, while both still reach the store."""
    wrong_blames: int = 0
    """How often a member may evict itself without a cut link to blame, as after misleading reports or a failed step."""


STALE = ("stale_reads", "monotonic_stale_reads")
"""The fields of `Budgets` that limit stale reads. In recordings and random walks they are 0."""
GRAY = ("hangs", "link_faults", "wrong_blames")
"""The fields of `Budgets` that limit gray failures. In a recording, an eviction counts as a wrong suspicion instead."""


class Shared(NamedTuple):
    """The part of a model state that belongs to no rank: store, heartbeats, remaining faults and the run's history."""

    store: Store
    pulse: tuple[tuple[Member, str], ...]
    """The heartbeat of each member: alive, fading, dead or left. Members that are not listed are silent."""
    budgets: Budgets
    ghost: Ghost
    leaked: tuple[Key, ...] = ()
    """The keys that may stay in the store for good, because a fault hit the process that was to delete them."""
    sickness: sick.Sickness = sick.HEALTHY


class Rank(NamedTuple):
    """One rank's part of the model state: its processes, and the facts about its past that the invariants check."""

    processes: tuple[Process, ...]
    """Empty while the rank is down; two while an old process and its replacement both run."""
    highest: int = 0
    """The highest iteration in which this rank took part. Only properties read this and the fields below."""
    floors: tuple[int, ...] = (0,)
    """For each process, the highest iteration in which it took part, or its rank did before the process started."""
    gone: Member | None = None
    """The newest of the rank's processes that have ended while an older one still runs."""
    truths: tuple[GroundTruth, ...] = (GroundTruth(),)
    """For each process, its real state as the model tracks it, which a buggy protocol cannot falsify."""


def room(key: Key) -> int:
    """Return how many bits the model checker's compressed state reserves for the value of this store key.

    A membership list needs few bits, because the key's name already determines the list.
    """
    return {"register": 20, "arrived": 14, "members": 5}.get(key[0], 6)


def spend(shared: Shared, name: str) -> Shared | None:
    """Return the global model state with one fewer fault of kind `name` allowed, or None if none was left."""
    if not name:
        return shared
    left: int = getattr(shared.budgets, name)
    if left == 0:
        return None
    return shared._replace(budgets=shared.budgets._replace(**{name: left - 1}))


def leaking(shared: Shared, keys: tuple[Key, ...]) -> Shared:
    """Return the global model state with `keys` recorded as left in the store because of a fault.

    The invariant that old keys get deleted ignores such keys.
    """
    return shared if not keys else shared._replace(leaked=tuple(sorted({*shared.leaked, *keys})))


def pulse(shared: Shared, member: Member) -> str:
    """Return a member's heartbeat status: "alive", "fading", "dead", "left" or "silent".

    "fading" means crashed with a heartbeat that is still fresh, "dead" that a supervisor has reported the crash, "left"
    that it quit on purpose, and "silent" that its heartbeat is stale or missing.
    """
    return next((status for other, status in shared.pulse if other == member), "silent")


def with_pulse(shared: Shared, member: Member | None, status: str) -> Shared:
    """Return the global model state with a member's heartbeat set to `status`, or unchanged if `member` is None."""
    if member is None:
        return shared
    others = [entry for entry in shared.pulse if entry[0] != member]
    return shared._replace(pulse=tuple(sorted(others if status == "silent" else [*others, (member, status)])))


class Hardened(NamedTuple):
    """The model checker's input: the library's protocol, or a mutant of it, with the faults that may happen."""

    setting: Setting
    budgets: Budgets
    name: str = "hardened"
    beyond: bool = False
    """Whether a run goes on after a store loss that no rank can repair, where the protocol guarantees nothing."""
    own_invariants: tuple[Invariant, ...] = ()
    """A user's properties, checked after the guarantees."""

    @property
    def gray(self) -> bool:
        """Whether this model allows gray failures: hung ranks, cut links, or healthy ranks that evict themselves."""
        return bool(self.budgets.hangs or self.budgets.link_faults or self.budgets.wrong_blames)

    @property
    def invariants(self) -> tuple[Invariant, ...]:
        return (*INVARIANTS, *(OF_EVICTIONS if self.gray else ()), *self.own_invariants)

    @property
    def situations(self) -> tuple[Situation, ...]:
        return situations(self.setting, self.budgets)

    @property
    def expected(self) -> tuple[str, ...]:
        return expected(self.setting, self.budgets)

    @property
    def goals(self) -> tuple[Goal, ...]:
        return goals(self.setting.min_ranks)

    @property
    def layout(self) -> Layout:
        """The components into which the model checker splits the global state, to compress each one separately.

        There is one for each store key, kind of fault and field of the run's history. Few steps read more than two.
        """
        numbers = (self.setting.iterations + 2).bit_length()
        budgets = (
            Component(f"budgets.{name}", left.bit_length()) for name, left in self.budgets._asdict().items() if left
        )
        return (
            # After a store loss, two processes of a rank outbid each other, which makes many more members.
            Component("pulse", 12 if self.budgets.store_losses and self.budgets.second_processes else 8),
            Component("ghost.arrivals", 12),
            Component("ghost.promised", 8),
            Component("ghost.silent", 10),
            Component("ghost.wrong", 8),
            Component("ghost.decided", numbers),
            Component("ghost.learned", numbers),
            Component("leaked", 16),
            *budgets,
            *(self._for_store_losses() if self.budgets.store_losses else ()),
            *((Component("store.past", 24),) if self.budgets.stale_reads else ()),
            *((Component("sickness", 16), Component("ghost.evicted", 10)) if self.gray else ()),
            KeyedField("store.entries", room),
        )

    def _for_store_losses(self) -> Layout:
        kept = (
            Component("ghost.knowers", 8),
            Component("ghost.astray", 6),
            Component("ghost.adrift", 1),
            Component("ghost.void", 1),
        )
        return (*kept, Component("store.instance", self.budgets.store_losses.bit_length()))

    def initial(self) -> State:
        shared = Shared(EMPTY, (), self.budgets, Ghost(losing=self.budgets.store_losses > 0))
        return State(shared, tuple(Rank((start(EMPTY.instance),)) for _ in range(self.setting.ranks)))

    @property
    def step_kinds(self) -> tuple[StepKind, ...]:
        usual = (self._protocol_steps, self._events)
        return (*usual, self._sick_events) if self.gray else usual

    def local_steps(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        for kind in self.step_kinds:
            yield from kind(rank, shared, local)

    def _protocol_steps(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        if shared.ghost.void and not self.beyond:
            return
        for i, p in enumerate(local.processes):
            if p.at == "done" and p.conn == shared.store.instance:
                continue
            for move, given in self._moves(rank, shared, p):
                truth = voted(local.truths[i], p, move)
                for action, after, q in outcomes(self.setting, rank, given, p, move, truth):
                    note = ", ".join(filter(None, (action.note, "second process" if i else "")))
                    yield Step(action._replace(note=note), *self.followed(after, local, i, q, action, truth))

    def _moves(self, rank: int, shared: Shared, p: Process) -> Iterator[tuple[Move, Shared]]:
        """Yield the store operations that a process can make next, given the current hangs and cut network links.

        Each comes with the global model state to apply it to. That is `shared`, updated if the operation reports a
        training step that a cut link has made fail.
        """
        for move in moves(self.setting, rank, p):
            if not self.gray or move.name == "clean_up" or not sick.is_training(p):
                yield move, shared
            elif sick.abstains(self.setting, shared.sickness, p):
                continue
            elif not sick.must_fail(shared.sickness, p):
                yield move, shared
            elif move.cost == "failed_votes":
                ghost = with_violations(shared.ghost, *sick.failing_again(shared.sickness, p))
                given = shared._replace(sickness=sick.failed(shared.sickness, p), ghost=ghost)
                yield move._replace(note=joined(move.note, sick.LINK_DOWN)), given

    def _sick_events(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        """Yield the steps in which a process of this rank hangs, takes itself out of the job, or recovers.

        They include the step in which its supervisor restarts it because of a hang.
        """
        if shared.ghost.void and not self.beyond:
            return
        for i, p in enumerate(local.processes):
            if not sick.is_training(p) or len(p.queue) > self.setting.lag:
                continue
            events = sick.member_events(
                self.setting, shared.sickness, shared.ghost, p, lambda member: pulse(shared, member) == "alive"
            )
            for name, after, cost, note in events:
                if (paid := spend(shared, cost)) is not None:
                    action = Action(rank, name, None, None, joined(note, "second process" if i else ""))
                    yield Step(action, paid._replace(sickness=after), local)
        match local.processes:
            case (p,) if p.at not in RUN_OVER and sick.may_be_killed(self.setting, shared.sickness, p):
                ended = self._ended(shared, p, "fading")
                ended = ended._replace(ghost=with_violations(ended.ghost, *sick.killing(shared.ghost, p)))
                replaced = with_another(with_process(local, 0, None, GroundTruth()), start(shared.store.instance))
                yield Step(Action(rank, "restart_hung", None, None), ended, replaced)

    def _events(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        """Yield the model steps that happen to a rank from outside the protocol, such as a crash or a restart."""
        if shared.ghost.void and not self.beyond:
            return
        for i, p in enumerate(local.processes):
            for step in self._ends(rank, shared, p, "second process" if i else ""):
                goes_on = step.local is not None and step.local.at not in RUN_OVER
                truth = local.truths[i] if goes_on else GroundTruth()
                if step.action.name == "join_timeout":
                    truth = truth._replace(waited=True)
                yield step._replace(local=with_process(local, i, step.local, truth))
        yield from self._starts(rank, shared, local)

    def _ends(self, rank: int, shared: Shared, p: Process, note: str) -> Iterator[Step]:
        """Yield the outside events that can hit process `p`: a crash, a leave, a join timeout, or a stale read's start.

        Each step's `local` field is the process afterwards, or None after a crash. `note` is a remark for the trace.
        """
        if p.at in RUN_OVER:
            return
        crashed = spend(shared, "crashes")
        if crashed is not None:
            yield Step(Action(rank, "crash", None, None, note), self._ended(crashed, p, "fading"), None)
        left = spend(shared, "leaves") if p.at == "arrive" and not p.queue else None
        if left is not None:
            op = ("set", ("heartbeat", p.me), "left")
            yield Step(
                Action(rank, "leave", op, None, note), self._ended(left, p, "left"), Process("left", p.conn, p.me)
            )
        passed = spend(shared, "join_timeouts")
        if passed is not None and p.record is not None and p.k == 0 and not p.join_timeout:
            passed = passed._replace(ghost=founded_early(passed.ghost))
            yield Step(Action(rank, "join_timeout", None, None, note), passed, p._replace(join_timeout=True))
        yield from self._falls_behind(rank, shared, p, note)

    def _falls_behind(self, rank: int, shared: Shared, p: Process, note: str) -> Iterator[Step]:
        """Yield the steps that prepare a stale read: each saves one key's current value for process `p`.

        A later read by `p` may return the saved value, until `p` gets an up-to-date reply. `note` is a remark for the
        trace.
        """
        behind = spend(shared, "monotonic_stale_reads")
        if behind is None:
            return
        instance = shared.store.instance
        for key in yet_to_read(self.setting, rank, p, instance, shared.budgets.lost_replies > 0):
            kept = Kept(key, held(shared, key), instance)
            if kept not in p.kept:
                said = Action(rank, "fall_behind", ("read", key), PROBE if kept.value is None else kept.value, note)
                yield Step(said, behind, p._replace(kept=(*p.kept, kept)))

    def _ended(self, shared: Shared, p: Process, status: str) -> Shared:
        """Return the global model state after process `p` has ended, with its heartbeat set to `status`."""
        shared = leaking(with_pulse(shared, p.me, status), leak(p, shared.store))
        if self.gray:
            shared = shared._replace(sickness=shared.sickness.without(p.me))
        return shared._replace(ghost=given_up(shared.ghost, p.me))

    def followed(
        self, shared: Shared, local: Rank, i: int, after: Process, action: Action, truth: GroundTruth
    ) -> tuple[Shared, Rank]:
        """Return the global state and the rank's state after `action` has put its `i`-th process in state `after`.

        This updates the heartbeat, the run's history and the list of store keys that nobody will delete. `truth` is the
        model's own account of the process, and must already say whether its training step worked.
        """
        before = local.processes[i]
        told = answered(action, shared.store)
        wrongs = (*contradictions(local.truths[i], before, after, action, told, self.setting.iterations),)
        if wrongs:
            shared = shared._replace(ghost=with_violations(shared.ghost, *wrongs))
        if after.me != before.me:
            if after.me is not None and pulse(shared, after.me) != "silent":
                shared = shared._replace(
                    ghost=with_violations(shared.ghost, Violation("S6", "{} is the name of another process", after.me))
                )
            shared = with_pulse(with_pulse(shared, before.me, "silent"), after.me, "alive")
            if before.me is not None and shared.store.instance == 0:
                wrong = Violation(
                    "S6", "{} takes the place of a newer process, though the store has not lost the counter", before.me
                )
                shared = shared._replace(ghost=with_violations(shared.ghost, wrong))
        if after.at == "stopped":
            shared = self._ended(shared, before, "silent")
            successors = (*(other.me for other in local.processes), local.gone)
            has_successor = 0 < truth.overtaken_on == shared.store.instance or any(
                other is not None and after.me is not None and newer(other, after.me) for other in successors
            )
            if after.me is not None and not has_successor:
                shared = shared._replace(
                    ghost=with_violations(
                        shared.ghost, Violation("L2", "{} gave up, and nobody has taken its place", after.me)
                    )
                )
        elif after.at == "done" and len(local.processes) == 2:  # it will be forgotten, with what it has yet to clean up
            shared = leaking(shared, present(shared.store, after.queue))
        elif before.queue and not after.queue and broke(action):
            shared = leaking(shared, present(shared.store, before.queue))
        if after.record is not None and before.record is not None:
            ghost = entered(shared.ghost, before, after, local.floors[i])
            shared = shared if ghost is shared.ghost else shared._replace(ghost=ghost)
            if self.gray and after.member and after.k != before.k:
                shared = shared._replace(sickness=sick.entering(self.setting, shared.sickness, after))
        if action.name in NAMING and "reply lost" in action.note:  # the acting process's account is replaced below
            accounts = zip(local.truths, local.processes, strict=True)
            local = local._replace(truths=tuple(overtaken(each, p, shared.store) for each, p in accounts))
        return shared, with_process(local, i, after, truth_after(truth, before, after, action, told))

    def _starts(self, rank: int, shared: Shared, local: Rank) -> Iterator[Step]:
        if not local.processes:
            name, paid = "restart", spend(shared, "restarts")
        elif len(local.processes) == 1 and local.processes[0].at not in RUN_OVER:
            name, paid = "second_process", spend(shared, "second_processes")
        else:
            return
        if paid is not None:
            yield Step(Action(rank, name, None, None), paid, with_another(local, start(shared.store.instance)))

    def shared_steps(self, shared: Shared) -> Iterator[tuple[Action, Shared]]:
        if shared.ghost.void and not self.beyond:
            return
        for member, status in shared.pulse:
            if status == "fading":
                yield Action(member.rank, "go_stale", None, member), with_pulse(shared, member, "silent")
                marked = spend(shared, "dead_marks")
                if marked is not None:
                    op = ("set", ("heartbeat", member), "dead")
                    yield Action(member.rank, "mark_dead", op, None), with_pulse(marked, member, "dead")
        gone = spend(shared, "store_losses")
        if gone is not None:
            gone = gone._replace(sickness=shared.sickness._replace(reported=(), declared=()))
            yield (
                Action(ENVIRONMENT, "lose_store", None, None),
                gone._replace(store=lost(shared.store), ghost=forgotten(shared.ghost), leaked=()),
            )
        for cut, event in sick.link_events(self.setting, shared.sickness) if self.budgets.link_faults else ():
            if (paid := spend(shared, event.cost)) is not None:
                yield Action(ENVIRONMENT, event.name, None, cut), paid._replace(sickness=event.after)

    def permute_shared(self, shared: Shared, perm: Perm) -> Shared:
        entries = sorted(
            ((rename_key(key, perm), rename(value, perm)) for key, value in shared.store.entries), key=lambda e: e[0]
        )
        return shared._replace(
            store=Store(shared.store.instance, tuple(entries), renamed_past(shared.store.past, perm)),
            pulse=tuple(sorted((rename(member, perm), status) for member, status in shared.pulse)),
            ghost=rename(shared.ghost, perm),
            leaked=tuple(sorted(rename_key(key, perm) for key in shared.leaked)),
            sickness=shared.sickness.renamed(perm) if self.gray else shared.sickness,
        )

    def permute_local(self, local: Rank, perm: Perm) -> Rank:
        processes = tuple(renamed_process(p, perm) for p in local.processes)
        truths = tuple(truth._replace(told=rename(truth.told, perm)) for truth in local.truths)
        return Rank(processes, local.highest, local.floors, rename(local.gone, perm), truths)

    def permute_action(self, action: Action, perm: Perm) -> Action:
        op = action.op and (
            action.op[0],
            rename_key(action.op[1], perm),
            *(rename(part, perm) for part in action.op[2:]),
        )
        if isinstance(action.result, sick.Cut):
            return action._replace(result=sick.Cut(*(perm[rank] for rank in action.result)))
        rank = action.rank if action.rank == ENVIRONMENT else perm[action.rank]
        return Action(rank, action.name, op, rename(action.result, perm), action.note)

    def fair(self, action: Action) -> Hashable | None:
        note = action.note.replace(f"the step failed, {sick.LINK_DOWN}", "")  # the fault was the cut
        if action.name in UNPROMISED or any(word in note for word in FAULTY):
            return None
        second = "second process" in action.note
        if action.name in ("clean_up", "join_timeout"):
            return (action.rank, second, action.name)
        if action.name == "go_stale":
            return (action.rank, "go_stale", action.result)
        return (action.rank, second, "protocol")


UNPROMISED = (
    *("crash", "restart", "second_process", "leave", "mark_dead", "lose_store", "fall_behind"),
    *("hang", "wake_up", "restart_hung", "cut_link", "heal_link", "blame_itself"),
)
FAULTY = ("reply lost", "not applied", "wrong suspicion", "the step failed", "clock skew", "stale", "behind", "early")


def with_another(local: Rank, new: Process) -> Rank:
    """Return the rank's state with a newly started process added."""
    floors, truths = (*local.floors, local.highest), (*local.truths, GroundTruth())
    return local._replace(processes=(*local.processes, new), floors=floors, truths=truths)


def with_process(local: Rank, place: int, after: Process | None, truth: GroundTruth) -> Rank:
    """Return the rank's state with its process at index `place` replaced by `after`, or removed if that is None.

    `truth` replaces the model's own account of that process. If the rank has two processes, one that ends is removed.
    """
    old = local.processes[place]
    took_part = after.k if after is not None and after.member else 0
    floors = [*local.floors]
    floors[place] = max(floors[place], took_part)
    becoming = [after if at == place else p for at, p in enumerate(local.processes)]
    if len(becoming) == 2 and after is not None and after.at in RUN_OVER:
        becoming[place] = None
    truths = [truth if at == place else other for at, other in enumerate(local.truths)]
    kept = [(p, floor, true) for p, floor, true in zip(becoming, floors, truths, strict=True) if p is not None]
    gone = local.gone
    if len(kept) < len(becoming) and old.me is not None and (gone is None or newer(old.me, gone)):
        gone = old.me
    if gone is not None and not any(p.at not in RUN_OVER and p.me is not None and newer(gone, p.me) for p, *_ in kept):
        gone = None
    return Rank(
        tuple(p for p, _, _ in kept),
        max(local.highest, took_part),
        tuple(floor for _, floor, _ in kept),
        gone,
        tuple(true for _, _, true in kept),
    )


def renamed_process(p: Process, perm: Perm) -> Process:
    """Return a process's state with each rank r in it replaced by `perm[r]`."""
    return p._replace(
        me=rename(p.me, perm),
        record=rename(p.record, perm),
        members=rename(p.members, perm),
        pending=rename(p.pending, perm),
        signatures=rename(p.signatures, perm),
        unheard=rename(p.unheard, perm),
        suspected=rename(p.suspected, perm),
        proposal=rename(p.proposal, perm),
        rival=rename(p.rival, perm),
        wrote=tuple(rename(epoch, perm) for epoch in p.wrote),
        queue=tuple(rename_key(key, perm) for key in p.queue),
        kept=renamed_kept(p.kept, perm),
    )


# --- One operation ----------------------------------------------------------------------------------------------------

Outcome = tuple[Action, Shared, Process]
SPARED = "spared"
"""The note and the result in a trace when the rank that decided an iteration skips waking the others."""


def outcomes(
    setting: Setting, rank: int, shared: Shared, p: Process, move: Move, truth: GroundTruth
) -> Iterator[Outcome]:
    """Yield each possible outcome of the store operation `move`: a reply, a stale reply or a broken connection.

    Each is (action for the trace, next global state, next state of process `p`). `truth` is the model's own account of
    `p`, and must already say whether its training step worked.
    """
    paid = shared if sick.LINK_DOWN in move.note else spend(shared, move.cost)
    if paid is None:
        return
    name, op, note = move.name, move.op, move.note
    silent = op[0] in REPLYLESS
    if p.conn != shared.store.instance:
        # The process's server is gone, or an earlier message was lost. An operation without a reply does not notice.
        failed = (
            move.then(None)._replace(conn=p.conn) if silent else disconnected(setting, p, move, shared.store.instance)
        )
        yield Action(rank, name, op, None, joined(note, "not delivered" if silent else "connection lost")), paid, failed
        return
    spared = spend(paid, "spared_wakes") if name == "wake" else None
    if spared is not None:
        yield Action(rank, name, op, SPARED, joined(note, SPARED)), spared, move.then(None)
    if move.cost == "failed_votes":
        p = p._replace(flag="f" if p.holds else "j")
    for reply, after, said in replies(setting, paid, p, truth, op):
        if move.then(reply) == p and op[0] in BLOCKING:
            continue  # A wait that never times out is no step.
        yield Action(rank, name, op, reply, joined(note, said)), after, keeping(p, move.then(reply), op, reply)
    for reply, after, kept, said in stale(setting, paid, p, op) if op[0] in SILENT_WHEN_LOST else ():
        if move.then(reply) != p or op[0] not in BLOCKING:
            yield Action(rank, name, op, reply, joined(note, said)), after, move.then(reply)._replace(kept=kept)
    broken = spend(paid, "lost_replies") if name != "clean_up" else None
    if broken is not None:
        if silent:
            unnoticed = move.then(None)._replace(conn=BROKEN)
            yield Action(rank, name, op, None, joined(note, "not applied")), broken, unnoticed
            return
        again = disconnected(setting, p, move, shared.store.instance)
        applied = seen(setting, broken, p, truth, op)
        if applied.store != broken.store:
            yield Action(rank, name, op, None, joined(note, "not applied")), broken, again
        yield Action(rank, name, op, None, joined(note, "reply lost")), applied, again


def keeping(p: Process, after: Process, op: Operation, reply: Any) -> Process:
    """Return `after`, the next state of process `p`, with the old store values that its stale reads may still return.

    If `reply` to `op` was up to date, no old values remain, so that the process never reads anything older than that.
    """
    kept = p.kept if shows_nothing(op, reply) else ()
    return after if after.kept == kept else after._replace(kept=kept)


def joined(*notes: str) -> str:
    return ", ".join(filter(None, notes))


def replies(
    setting: Setting, shared: Shared, p: Process, truth: GroundTruth, op: tuple[Any, ...]
) -> Iterator[tuple[Any, Shared, str]]:
    """Yield each reply that the store operation `op` of process `p` may get on a working connection.

    Each is (reply, next global state, remark for the trace). `truth` is the model's own account of `p`, which goes into
    the run's history.
    """
    if op[0] in BLOCKING:
        _, there = execute(shared.store, op)
        yield there, shared, "" if there == THERE else "patience ran out"
    elif op[0] == "read" and op[1][0] == "heartbeat":
        status = pulse(shared, op[1][1])
        if status == "alive" and (after := sick.evicting(setting, shared.sickness, p, op[1][1])) is not None:
            ghost = evicted(heard(setting, shared.ghost, p, op, "silent"), p, op[1][1])
            yield "silent", shared._replace(ghost=ghost, sickness=after), sick.EVICTED
            return
        answer = beat(status)
        yield answer, shared._replace(ghost=heard(setting, shared.ghost, p, op, answer)), ""
        mistaken = spend(shared, "suspicions")
        if status == "alive" and mistaken is not None:
            yield "silent", mistaken._replace(ghost=heard(setting, shared.ghost, p, op, "silent")), "wrong suspicion"
    elif op[0] == "read" and p.at == "read_arrived":
        _, reply = execute(shared.store, op)
        yield reply, shared._replace(ghost=heard(setting, shared.ghost, p, op, reply)), ""
    else:
        _, reply = execute(shared.store, op)
        yield reply, seen(setting, shared, p, truth, op), ""


def beat(status: str) -> str:
    """Return what a read of a heartbeat with this status answers: "beating" if it is still fresh, else the status."""
    return "beating" if status in ("alive", "fading") else status


def held(shared: Shared, key: Key) -> Any:
    """Return a store key's current value, or None if it is missing; for a heartbeat key, a status such as "beating"."""
    return beat(pulse(shared, key[1])) if key[0] == "heartbeat" else shared.store.get(key)


def stale(
    setting: Setting, shared: Shared, p: Process, op: Operation
) -> Iterator[tuple[Any, Shared, tuple[Kept, ...], str]]:
    """Yield each outdated reply that the read or wait `op` of process `p` may get from the store.

    Each is (reply, next global state, old values that `p` may still read afterwards, remark for the trace).
    """
    key = op[1]
    offered = {told(op, held(shared, key))}
    spent = spend(shared, "stale_reads")
    if spent is not None:
        if not spent.budgets.stale_reads:
            spent = spent._replace(store=spent.store._replace(past=()))
        # Every member was alive once. A stale "silent" would be a wrong suspicion, which has its own budget.
        for value in ("beating",) if key[0] == "heartbeat" else once_held(shared.store, key):
            reply = told(op, value)
            if reply not in offered:
                offered.add(reply)
                yield reply, looked(setting, spent, p, op, reply), p.kept, joined("stale", impatient(op, reply))
    offered = {told(op, held(shared, key))}
    for place, kept in enumerate(p.kept, start=1):
        if (kept.key, kept.instance) == (key, shared.store.instance) and (reply := told(op, kept.value)) not in offered:
            offered.add(reply)
            yield reply, looked(setting, shared, p, op, reply), p.kept[place:], joined("behind", impatient(op, reply))


def impatient(op: Operation, reply: Any) -> str:
    return "patience ran out" if op[0] in BLOCKING and reply != THERE else ""


def looked(setting: Setting, shared: Shared, p: Process, op: Operation, reply: Any) -> Shared:
    """Return the global model state with a read's `reply` recorded in the run's history, for the invariants.

    Only reads of a heartbeat or of who has arrived at the barrier are recorded. Others leave the state unchanged.
    """
    if op[0] != "read" or (op[1][0] != "heartbeat" and p.at != "read_arrived"):
        return shared
    return shared._replace(ghost=heard(setting, shared.ghost, p, op, reply))


def seen(setting: Setting, shared: Shared, p: Process, truth: GroundTruth, op: tuple[Any, ...]) -> Shared:
    """Return the global model state after the store has applied operation `op` of process `p`.

    The operation is also recorded in the run's history, together with `truth`, the model's own account of `p`.
    """
    if op[0] in SILENT_WHEN_LOST:
        return shared
    store, _ = execute(shared.store, op)
    ghost = observe(
        setting, shared.ghost, p, truth, op, (shared.store, store), lambda member: pulse(shared, member) == "alive"
    )
    if shared.budgets.stale_reads:
        store = remembering(shared.store, store, op[1])
    shared = shared._replace(store=store, ghost=ghost)
    if op[0] == "delete_key" and op[1] in shared.leaked:
        return shared._replace(leaked=tuple(key for key in shared.leaked if key != op[1]))
    return shared


def hardened(
    ranks: int, iterations: int, min_ranks: int = 1, lag: int = 99, missing: Iterable[str] = (), **budgets: int
) -> Hardened:
    """Build the model of the library's protocol for a job of this size, with at most `budgets` faults of each kind.

    `missing` names the safety measures to switch off. `lag` is how many key deletions a process may put off. Raises
    ValueError if `min_ranks`, the fewest ranks that may train, is above `ranks`.
    """
    if min_ranks > ranks:
        raise ValueError(f"min_ranks ({min_ranks}) must be at most the number of ranks ({ranks})")
    missing = tuple(sorted(missing))
    name = "hardened" if not missing else f"hardened without {', '.join(missing)}"
    return Hardened(Setting(ranks, min_ranks, iterations, lag, missing), Budgets(**budgets), name)
