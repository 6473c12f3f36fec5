"""The model of the naive protocol, in which a winner increments a counter, and the list of its flaws.

Its keys contain neither the iteration nor the incarnation. A rank is active while its heartbeat is fresh on the clock
of the *reader*. Consensus may start when every active rank is in `arrived`. Every rank then sets `consensus` to its own
number, and the rank that reads its own number has won. The winner increments the counter, records the iteration for
each rank, clears and sets `ready`, and deletes the other keys. The others wait for `ready` without a deadline.

A run begins in phase 1, with all heartbeats fresh. With `cold_start` no rank has sent one yet.

The environment crashes and restarts ranks, and makes the heartbeat of a dead rank go stale. It may also let the clock
of one reader run so far ahead that a live rank looks stale.
"""

from collections.abc import Callable, Hashable, Iterator
from typing import Any, NamedTuple

from coxless_model.checker.system import Action, Goal, Invariant, Situation, State, Step
from coxless_model.spec.store import EMPTY, MISSING, PROBE, THERE, Key, Operation, Store, execute
from coxless_model.spec.values import Perm, rename_key

COUNTER: Key = ("counter",)
READY: Key = ("ready",)
ARRIVED: Key = ("drawn_arrived",)
CONSENSUS: Key = ("consensus",)
REUSED = (ARRIVED, CONSENSUS, READY)
"""The keys that every iteration uses again. A user's variant may add numbers to them."""
HEARTBEAT = "drawn_heartbeat"
"""The first element of a heartbeat's key. The model's store does not hold these keys: `Shared.pulse` has their age."""

NAMES = (
    *("send_heartbeat", "signal_arrival", "read_arrived", "read_heartbeat", "set_consensus", "read_consensus"),
    *("increment_global_iteration", "record_iteration_for_rank", "clear_global_iteration_ready"),
    *("signal_global_iteration_ready", "clean_arrived", "clean_consensus", "await_ready", "read_ready"),
    *("read_last_iteration", "catch_up"),
)
"""The names of the naive protocol's steps, as they appear in a trace."""


class Process(NamedTuple):
    """The state of one rank in the naive protocol: its next step `at`, and what it knows."""

    at: str
    iteration: int = 0
    next: int = 0
    """The value to which this rank, as the winner, has incremented the counter."""
    arrived: tuple[int, ...] = ()
    """The ranks that had arrived at the last read; kept until this rank has won or lost."""
    unheard: tuple[int, ...] = ()
    waiting: bool = False
    """Whether this pass over the heartbeats has found an active rank that has not arrived."""
    recorded: tuple[int, ...] = ()


DOWN = Process("down")


class Budgets(NamedTuple):
    """How many crashes, restarts and clock skews may still happen in a run."""

    crashes: int = 0
    restarts: int = 0
    skews: int = 0


class Ghost(NamedTuple):
    """Ghost state: the facts about a run's past that the invariants check, which no rank can read or change."""

    decided: int = 0
    arrivals: tuple[tuple[int, int], ...] = ()
    """The (rank, iteration) of each arrival by a rank's present process."""
    died_at: str = ""
    """If a winner has crashed, the name of the step that it was about to take."""
    wrong: tuple[tuple[str, str], ...] = ()
    counted: tuple[int, ...] = ()
    """The ranks that the last winner to increment the counter had read as arrived."""


class Shared(NamedTuple):
    """The part of a model state that belongs to no rank: store, heartbeats, remaining faults and the run's history."""

    store: Store
    pulse: tuple[str, ...]
    """The heartbeat of each rank: never, beating, fading (dead, but the last beat is still fresh), or stale."""
    budgets: Budgets
    ghost: Ghost


class Move(NamedTuple):
    """One way to take a step: a store operation, and a function from its reply to the rank's next state."""

    name: str
    op: Operation
    then: Callable[[Any], Process]


def constantly(after: Process) -> Callable[[Any], Process]:
    return lambda _: after


def steps(ranks: int, bound: int, rank: int, p: Process) -> Iterator[Move]:
    """Yield each store operation that a rank can make next in the naive protocol. `bound` is the last iteration."""
    everyone = tuple(range(ranks))
    k = p.iteration
    match p.at:
        # A restarted rank first finds out where the others are.
        case "restart_handling":
            op: Operation = ("read", ("last_iteration", rank))
            yield Move(
                "read_last_iteration", op, lambda v: p._replace(at="restart_beat", iteration=0 if v == PROBE else v)
            )
        case "restart_beat":
            yield Move("send_heartbeat", ("set", (HEARTBEAT, rank), "beat"), lambda _: p._replace(at="catch_up"))
        case "catch_up":
            yield Move("catch_up", ("read", COUNTER), lambda v: Process("train", k if v == PROBE else v))
        # Phase 1: train, with a heartbeat every 5 s.
        case "train":
            beaten = p._replace(at="ready")
            yield Move("send_heartbeat", ("set", (HEARTBEAT, rank), "beat"), lambda _: beaten)
        # Phase 2: ready.
        case "ready":
            yield Move("signal_arrival", ("append", ARRIVED, rank), lambda _: p._replace(at="look"))
        # Phase 3: is every active rank here?
        case "look":

            def looked(v: Any) -> Process:
                others = tuple(other for other in everyone if other != rank)
                return p._replace(at="ask_active", arrived=() if v == PROBE else v, unheard=others, waiting=False)

            yield Move("read_arrived", ("read", ARRIVED), looked)
        case "ask_active":
            for other in p.unheard:
                rest = tuple(each for each in p.unheard if each != other)

                def heard(v: Any, other: int = other, rest: tuple[int, ...] = rest) -> Process:
                    waiting = p.waiting or (v == "fresh" and other not in p.arrived) or rank not in p.arrived
                    if rest:
                        return p._replace(unheard=rest, waiting=waiting)
                    return Process("look", k) if waiting else Process("compete", k, arrived=p.arrived)

                yield Move("read_heartbeat", ("read", (HEARTBEAT, other)), heard)
        # Phase 4: "only one rank succeeds".
        case "compete":
            yield Move("set_consensus", ("set", CONSENSUS, rank), lambda _: p._replace(at="check"))
        case "check":
            yield Move(
                "read_consensus",
                ("read", CONSENSUS),
                lambda v: p._replace(at="increment") if v == rank else Process("await_ready", k),
            )
        # Phase 5: the winner advances the iteration.
        case "increment":
            yield Move("increment_global_iteration", ("add", COUNTER, 1), lambda c: Process("record", k, c))
        case "record":
            for other in everyone:
                if other not in p.recorded:
                    recorded = tuple(sorted((*p.recorded, other)))
                    done = p._replace(recorded=recorded) if len(recorded) < ranks else Process("clear_ready", k, p.next)
                    yield Move(
                        "record_iteration_for_rank", ("set", ("last_iteration", other), p.next), constantly(done)
                    )
        case "clear_ready":
            yield Move("clear_global_iteration_ready", ("delete_key", READY), lambda _: p._replace(at="signal_ready"))
        case "signal_ready":
            yield Move(
                "signal_global_iteration_ready", ("set", READY, p.next), lambda _: p._replace(at="clean_arrived")
            )
        case "clean_arrived":
            yield Move("clean_arrived", ("delete_key", ARRIVED), lambda _: p._replace(at="clean_consensus"))
        case "clean_consensus":
            yield Move("clean_consensus", ("delete_key", CONSENSUS), lambda _: begin(bound, p.next))
        # Phase 6: the others.
        case "await_ready":
            yield Move("await_ready", ("wait", READY), lambda v: p._replace(at="read_ready") if v == THERE else p)
        case "read_ready":
            yield Move(
                "read_ready", ("read", READY), lambda v: p._replace(at="await_ready") if v == PROBE else begin(bound, v)
            )


def begin(bound: int, iteration: int) -> Process:
    """Return a rank's state at the start of `iteration`: training, or done if it has reached the run's end, `bound`."""
    return Process("train" if iteration < bound else "done", iteration)


RESTARTING = ("restart_handling", "restart_beat", "catch_up")
WINNING = ("increment", "record", "clear_ready", "signal_ready", "clean_arrived", "clean_consensus")


class Naive(NamedTuple):
    """The model checker's input for the naive protocol, in which a winner increments a counter, with its faults."""

    ranks: int
    iterations: int
    budgets: Budgets
    name: str = "naive"
    cold_start: bool = False
    variants: tuple[tuple[str, Callable[[int, Process, Move], Move]], ...] = ()
    """A user's changes to the protocol: pairs of a step's name and a function that replaces that step's move."""
    own_invariants: tuple[Invariant, ...] = ()

    @property
    def invariants(self) -> tuple[Invariant, ...]:
        return (*INVARIANTS, *self.own_invariants)

    @property
    def situations(self) -> tuple[Situation, ...]:
        return ()

    @property
    def goals(self) -> tuple[Goal, ...]:
        return (Goal("L1", advanced, nobody_left),)

    def initial(self) -> State:
        shared = Shared(EMPTY, ("never" if self.cold_start else "beating",) * self.ranks, self.budgets, Ghost())
        return State(shared, (Process("train"),) * self.ranks)

    def local_steps(self, rank: int, shared: Shared, local: Process) -> Iterator[Step]:
        variants = dict(self.variants)
        for usual in steps(self.ranks, self.iterations, rank, local):
            move = variants[usual.name](rank, local, usual) if usual.name in variants else usual
            for reply, note, paid in replies(shared, move.op):
                store, _ = execute(shared.store, move.op) if move.op[1][0] != HEARTBEAT else (shared.store, None)
                after = move.then(reply)
                seen = paid._replace(store=store, ghost=observe(paid, store, rank, local, after, move))
                if move.name == "send_heartbeat":
                    seen = seen._replace(pulse=replaced(seen.pulse, rank, "beating"))
                yield Step(Action(rank, move.name, move.op, reply, note), seen, after)
        budgets, ghost = shared.budgets, shared.ghost
        if budgets.crashes and local.at not in ("down", "done"):
            fading = replaced(shared.pulse, rank, "fading") if shared.pulse[rank] == "beating" else shared.pulse
            died = ghost._replace(died_at=local.at) if local.at in WINNING else ghost
            crashed = Shared(shared.store, fading, budgets._replace(crashes=budgets.crashes - 1), died)
            yield Step(Action(rank, "crash", None, None), crashed, DOWN)
        if budgets.restarts and local.at == "down":
            fresh = ghost._replace(arrivals=tuple(arrival for arrival in ghost.arrivals if arrival[0] != rank))
            restarted = shared._replace(budgets=budgets._replace(restarts=budgets.restarts - 1), ghost=fresh)
            yield Step(Action(rank, "restart", None, None), restarted, Process("restart_handling"))

    def shared_steps(self, shared: Shared) -> Iterator[tuple[Action, Shared]]:
        for rank, status in enumerate(shared.pulse):
            if status == "fading":
                yield Action(rank, "go_stale", None, None), shared._replace(pulse=replaced(shared.pulse, rank, "stale"))

    def permute_shared(self, shared: Shared, perm: Perm) -> Shared:
        entries = sorted(
            (rename_key(key, perm), renamed_value(key, value, perm)) for key, value in shared.store.entries
        )
        pulse = tuple(status for _, status in sorted(zip(perm, shared.pulse, strict=True)))
        arrivals = tuple(sorted((perm[rank], iteration) for rank, iteration in shared.ghost.arrivals))
        counted = shared.ghost.counted
        return shared._replace(
            store=Store(shared.store.instance, tuple(entries)),
            pulse=pulse,
            ghost=shared.ghost._replace(arrivals=arrivals, counted=tuple(sorted(perm[each] for each in counted))),
        )

    def permute_local(self, local: Process, perm: Perm) -> Process:
        def moved(ranks: tuple[int, ...]) -> tuple[int, ...]:
            return tuple(sorted(perm[rank] for rank in ranks))

        return local._replace(
            arrived=moved(local.arrived), unheard=moved(local.unheard), recorded=moved(local.recorded)
        )

    def permute_action(self, action: Action, perm: Perm) -> Action:
        op, result = action.op, action.result
        if op is not None:
            key = op[1]
            op = (op[0], rename_key(key, perm), *(renamed_value(key, value, perm) for value in op[2:]))
            result = renamed_value(key, result, perm) if action.name in ("read_consensus", "read_arrived") else result
        return Action(perm[action.rank], action.name, op, result, action.note)

    def fair(self, action: Action) -> Hashable | None:
        if action.name in ("crash", "restart") or action.note == "clock skew":
            return None
        return (action.rank, action.name if action.name == "go_stale" else "protocol")


def replies(shared: Shared, op: Operation) -> Iterator[tuple[Any, str, Shared]]:
    """Yield each possible reply to a store operation, as (reply, remark for the trace, global model state).

    That state is `shared`, with one fewer clock skew allowed if a skew has caused the reply.
    """
    if op[0] == "read" and op[1][0] == HEARTBEAT:
        status = shared.pulse[op[1][1]]
        yield {"never": PROBE, "beating": "fresh", "fading": "fresh", "stale": "stale"}[status], "", shared
        if status == "beating" and shared.budgets.skews:
            budgets = shared.budgets._replace(skews=shared.budgets.skews - 1)
            yield "stale", "clock skew", shared._replace(budgets=budgets)
        return
    _, reply = execute(shared.store, op)
    if op[0] != "wait" or reply == THERE:
        yield reply, "", shared


def replaced(pulse: tuple[str, ...], rank: int, status: str) -> tuple[str, ...]:
    return (*pulse[:rank], status, *pulse[rank + 1 :])


def renamed_value(key: Key, value: Any, perm: Perm) -> Any:
    if value is None or value in (PROBE, MISSING):
        return value
    if key == CONSENSUS:
        return perm[value]
    return (
        tuple(sorted(perm[rank] for rank in value))
        if key == ARRIVED and isinstance(value, tuple)
        else (perm[value] if key == ARRIVED else value)
    )


# --- The properties that it violates ----------------------------------------------------------------------------------


def observe(shared: Shared, store: Store, rank: int, before: Process, after: Process, move: Move) -> Ghost:
    """Return the run's history, updated for one store operation, `move`, and any property that it violates.

    `before` and `after` are the rank's states, and `store` is the store afterwards. The checks use the operation's
    effect and not its reply, since a user's variant of the protocol may interpret the reply differently.
    """
    ghost, k = shared.ghost, before.iteration
    if move.name == "signal_arrival":
        return ghost._replace(arrivals=tuple(sorted({*ghost.arrivals, (rank, k)})))
    if move.name == "read_consensus" and after.at == "increment":
        wrong = []
        if ghost.decided >= k + 1:
            wrong.append(("S1", f"iteration {k + 1} has two winners"))
        for other, status in enumerate(shared.pulse):
            if not any(arrival[0] == other and arrival[1] >= k for arrival in ghost.arrivals) and status != "stale":
                wrong.append(("S3", f"iteration {k + 1} is decided before {MISSED[status]} has arrived"))
        kept = tuple(arrival for arrival in ghost.arrivals if arrival[1] >= k)
        return ghost._replace(
            decided=max(ghost.decided, k + 1), arrivals=kept, wrong=tuple(sorted({*ghost.wrong, *wrong}))
        )
    if move.name == "increment_global_iteration":
        ghost = ghost._replace(counted=before.arrived)
        if (counter := store.get(COUNTER, 0)) != k + 1:
            return broken(ghost, "S2", f"the winner of iteration {k + 1} moved the counter to {counter}")
        if after.next != k + 1:
            return broken(ghost, "S2", f"the winner of iteration {k + 1} goes on to iteration {after.next}")
    if move.name == "read_ready" and after.at != "await_ready" and (entered := after.iteration) != k + 1:
        if entered <= k:
            return broken(ghost, "S5", f"a stale ready signal took a rank from {k} to {entered}")
        return broken(ghost, "S4", f"the ready signal of another round took a rank from {k} to {entered}")
    if move.name == "clean_arrived" and store.get(ARRIVED) is None:
        gone = shared.store.get(ARRIVED, ())
        if any(arrival[1] == before.next and arrival[0] in gone and arrival[0] != rank for arrival in ghost.arrivals):
            return broken(ghost, "L1", f"the clean-up deleted an arrival at {before.next}; it is waited for for ever")
    return ghost


MISSED = {
    "never": "a rank that was never seen",
    "beating": "a live rank",
    "fading": "a rank that has just been restarted",
}


def broken(ghost: Ghost, name: str, what: str) -> Ghost:
    """Return the run's history, `ghost`, with a violation of property `name` added. `what` is its message."""
    return ghost._replace(wrong=tuple(sorted({*ghost.wrong, (name, what)})))


def _noted(name: str, meaning: str) -> Invariant:
    def check(state: State) -> str | None:
        return next((what for broken, what in state.shared.ghost.wrong if broken == name), None)

    check.__doc__ = meaning
    return Invariant(name, check)


INVARIANTS = (
    _noted("S1", "At most one rank decides an iteration. Two winners both advance the job."),
    _noted("S2", "The counter goes 1, 2, 3, ... Otherwise a batch of data is skipped."),
    _noted(
        "S3",
        "Nobody advances before every rank that is not silent has arrived. Otherwise ranks train without each other.",
    ),
    _noted(
        "S4", "A rank takes part in each iteration for which it arrived. Otherwise the others wait for its gradients."
    ),
    _noted("S5", "The iteration that a rank sees only grows. Otherwise it trains a batch twice."),
    _noted("L1", "An arrival is not lost. Otherwise everyone waits for a rank that has arrived."),
)


def advanced(state: State) -> bool:
    """The iteration advances as long as one rank is alive. Otherwise the job hangs."""
    return all(p.at in ("done", "down") for p in state.ranks)


def nobody_left(state: State) -> bool:
    return all(p.at == "down" for p in state.ranks)


def naive(ranks: int, iterations: int, **budgets: int) -> Naive:
    """Build the model of the naive protocol for a job of this size, with at most `budgets` faults of each kind."""
    return Naive(ranks, iterations, Budgets(**budgets))


# --- Its flaws --------------------------------------------------------------------------------------------------------


class Flaw(NamedTuple):
    """One way in which the naive protocol fails, with the smallest model in which that happens."""

    name: str
    story: str
    bounds: Naive
    property: str
    shows: Callable[[State], bool]
    """Tests whether a state shows the flaw."""
    stuck: bool = False
    """Whether that state also has to be a deadlock, in which only faults can still happen."""


def _wrong(name: str, words: str) -> Callable[[State], bool]:
    return lambda state: any(broken == name and words in what for broken, what in state.shared.ghost.wrong)


def _alone(name: str, words: str, *died_at: str) -> Callable[[State], bool]:
    """Return a predicate for states with exactly one violation: of property `name`, with `words` in its message.

    This finds traces that show a single flaw. If `died_at` names protocol steps, the rank that won the race to advance
    the iteration must also have crashed just before one of them.
    """

    def shows(state: State) -> bool:
        ghost: Ghost = state.shared.ghost
        alone = len(ghost.wrong) == 1 and ghost.wrong[0][0] == name and words in ghost.wrong[0][1]
        return alone and (not died_at or ghost.died_at in died_at)

    return shows


def _counted_for_dead(state: State) -> bool:
    """Return whether the rank about to advance the iteration has counted the arrival of a process that has died.

    The dead process's rank has restarted since, and has not arrived again.
    """
    back = {rank for rank, status in enumerate(state.shared.pulse) if status == "fading" and state.ranks[rank] != DOWN}
    counted = any(p.at == "increment" and back.intersection(p.arrived) for p in state.ranks)
    return counted and _alone("S3", "just been restarted")(state)


def _slept_through_a_round(state: State) -> bool:
    return _wrong("S4", "another round")(state) and not _wrong("S3", "iteration 1 ")(state)


def _died(*places: str) -> Callable[[State], bool]:
    def shows(state: State) -> bool:
        ghost: Ghost = state.shared.ghost
        return not ghost.wrong and ghost.died_at in places and not nobody_left(state) and not advanced(state)

    return shows


FLAWS = (
    Flaw(
        "two_winners",
        "Both ranks set `consensus`, one after the other, and each reads itself back: set is "
        "last-writer-wins, so nobody loses. "
        "Both advance the job.",
        naive(2, 1),
        "S1",
        _wrong("S1", "two winners"),
    ),
    Flaw(
        "double_increment",
        "Two winners each add 1 to the counter. Iteration 1 is never trained, and its batch is skipped.",
        naive(2, 1),
        "S2",
        _wrong("S2", "moved the counter"),
    ),
    Flaw(
        "stale_ready",
        "`ready` still holds the signal of the iteration before. A loser that waits for the next one "
        "returns at once, with the "
        "number it already had, and trains the same batch again.",
        naive(2, 2),
        "S5",
        _alone("S5", "stale ready"),
    ),
    Flaw(
        "wake_by_the_wrong_round",
        "A loser is slow to read the signal. The winner takes it for dead, and decides the next round too. The loser "
        "reads that signal, and never trains the iteration for which it had arrived.",
        naive(2, 2, skews=1),
        "S4",
        _slept_through_a_round,
    ),
    Flaw(
        "winner_dies_after_winning",
        "The winner dies before it has moved the counter. The others wait for a `ready` that nobody "
        "will set; the job hangs.",
        naive(2, 1, crashes=1),
        "L1",
        _died("increment"),
        stuck=True,
    ),
    Flaw(
        "winner_dies_between_increment_and_signal",
        "The counter says 1 and `ready` says nothing. The others wait for ever; the counter has moved without them.",
        naive(2, 1, crashes=1),
        "L1",
        _died("record", "clear_ready", "signal_ready"),
        stuck=True,
    ),
    Flaw(
        "winner_dies_during_clean_up",
        "The arrivals of the iteration before stay. When the winner comes back, it counts the other rank's old "
        "arrival again, and advances without that rank, though it is there and beating.",
        naive(2, 2, crashes=1, restarts=1),
        "S3",
        _alone("S3", "iteration 2 is decided before a live rank", "clean_arrived", "clean_consensus"),
    ),
    Flaw(
        "founder_advances_alone",
        "The first rank to start sees one heartbeat, its own. Every active rank has arrived, so it trains alone.",
        naive(2, 1)._replace(cold_start=True),
        "S3",
        _alone("S3", "never seen"),
    ),
    Flaw(
        "arrival_of_a_dead_incarnation",
        "A rank arrives, dies and comes back at once. Its old arrival still counts: the others advance "
        "with a rank that is only "
        "just starting.",
        naive(2, 1, crashes=1, restarts=1),
        "S3",
        _counted_for_dead,
    ),
    Flaw(
        "arrival_lost_by_late_clean_up",
        "The winner of 1 is slow to clean up. Another rank has arrived for 2 already, and that arrival "
        "is deleted with the old "
        "ones. Everyone waits for a rank that thinks it has arrived.",
        naive(2, 2),
        "L1",
        _alone("L1", "deleted an arrival"),
    ),
    Flaw(
        "clock_skew_exclusion",
        "The clock of one host is 30 s ahead. To it a live rank looks stale, so it advances without it.",
        naive(2, 1, skews=1),
        "S3",
        _alone("S3", "before a live rank"),
    ),
)
