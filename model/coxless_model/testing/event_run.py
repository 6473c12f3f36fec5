"""Turns the events of `ProtocolMachine` into steps of a model. The same events always give the same steps."""

from collections.abc import Callable, Collection
from typing import Any

from coxless_model.checker.system import ENVIRONMENT, Action, State, violations
from coxless_model.moves.moving import FOR_THE_FENCE, Moving
from coxless_model.registry.lookup import entry_of
from coxless_model.runs import names
from coxless_model.runs.configuration import MOST
from coxless_model.spec.sickness import Cut
from coxless_model.spec.store import REGISTER
from coxless_model.testing.run import Failure, Option, Run, budgets, violation
from coxless_model.testing.scenario import checked_number

USUAL = {
    "crash": ("crashes", "crash"),
    "restart": ("restarts", "restart"),
    "fail_step": ("failed_votes", "the step failed"),
    "lose_reply": ("lost_replies", "reply lost"),
    "lose_request": ("lost_replies", "not applied"),
    "lose_store": ("store_losses", "lose_store"),
    "move_store": ("store_losses", "move_store"),
}
"""For each event with its own Hypothesis rule: the fault limit that allows it, and the name or note of its action."""
RARE = {
    "second_process": ("second_processes", "second_process"),
    "leave": ("leaves", "leave"),
    "mark_dead": ("dead_marks", "mark_dead"),
    "hang": ("hangs", "hang"),
    "wake_up": ("hangs", "wake_up"),
    "restart_hung": ("hangs", "restart_hung"),
    "cut_link": ("link_faults", "cut_link"),
    "heal_link": ("link_faults", "heal_link"),
    "stop_quarantine_early": ("link_faults", "early"),
    "blame_itself": ("wrong_blames", "blame_itself"),
    "spare_wake": ("spared_wakes", "spared"),
    "read_stale": ("stale_reads", "stale"),
    "fall_behind": ("monotonic_stale_reads", "fall_behind"),
    "read_behind": ("monotonic_stale_reads", "behind"),
}
LIBRARY, HANG = "the library differs", "the job hangs"
"""The keys in `EventRun.violations` for the two failures that have no property name."""
_EVENTS = USUAL | RARE
_MISJUDGED = ("suspicions", "clock_skews", "skews")
"""The fault budgets (limits per run) for faults that make a live rank look dead."""
_TRAINING = ("arrive", "train")
"""The values of `Process.at` during training: in coxless's protocol, and in the naive one."""
_FOUNDING = ("join_timeouts",)
_BACKGROUND = ("clean_up", "go_stale", "follow")
_ENDED = ("down", "done", "stopped", "left")
_MOST_ROUNDS = 200
"""The most rounds in one advance, which takes about 20. The limit ends a run that never decides."""


class EventRun:
    """Turns the events that a Hypothesis state machine draws, such as "crash rank 1", into steps of a model run.

    A violated property is recorded and the run continues, since the user's state machine may have disabled that check.

    Attributes:
        violations: For each property that has been violated, the run up to that state.
        is_over: Whether the run has ended: the job has finished or is stuck, or a violation has been reported.
        rare_events: The names of the less common events that the model allows, such as "hang" or "cut_link".
        own_properties: The names of the user's properties.
    """

    def __init__(self, run: Run) -> None:
        self.run, self.system = run, run.system
        self.ranks = range(len(run.state.ranks))
        self.iterations: int = getattr(self.system, "setting", self.system).iterations  # type: ignore[union-attr]
        self._terms = entry_of(self.system).terms
        self._allowed = {self._terms.get(name, name) for name, most in budgets(run.state).items() if most}
        self.rare_events = tuple(event for event, (budget, _) in RARE.items() if budget in self._allowed)
        self.own_properties = tuple(each.id for each in getattr(self.system, "own_invariants", ()))
        self.violations: dict[str, Failure] = {}
        self.is_over = False
        self._frozen: set[int] = set()
        self._due: list[tuple[str, int]] = []
        self._second_runs_next: set[int] = set()
        self._interrupted = False
        self._note_violations()

    @property
    def running(self) -> tuple[int, ...]:
        return tuple(rank for rank in self.ranks if any(p.at not in _ENDED for p in self._processes(rank)))

    @property
    def crashed(self) -> tuple[int, ...]:
        return tuple(rank for rank in self.ranks if all(p.at == "down" for p in self._processes(rank)))

    @property
    def untidy(self) -> tuple[int, ...]:
        """The ranks that still have old store keys to delete."""
        return tuple(dict.fromkeys(each.action.rank for each in self.run.options(()) if each.action.name == "clean_up"))

    @property
    def left_behind(self) -> tuple[int, ...]:
        """The ranks that have yet to follow a move of the store."""
        if not isinstance(self.system, Moving):
            return ()
        return tuple(dict.fromkeys(each.action.rank for each in self.run.options(()) if each.action.name == "follow"))

    @property
    def awaits_time(self) -> bool:
        return any(_is_time_passing(each.action) for each in self.run.options(() if self._decided else _FOUNDING))

    def has_left(self, budget: str) -> bool:
        field = next((name for name, term in self._terms.items() if term == budget), budget)
        return budget in self._allowed and bool(getattr(self.run.state.shared.budgets, field))

    # --- Events. Each ends early at a new violation.

    def take_steps(self, rank: int, operations: int) -> None:
        """Let one rank take up to `operations` protocol steps while the other ranks stand still.

        If a fault has started a duplicate process of the rank, successive calls alternate between the two processes.
        """
        self._begin(rank)
        checked_number("operations", operations, 1, MOST)
        second = rank in self._second_runs_next
        if len(self._processes(rank)) == 2:
            self._second_runs_next ^= {rank}
        for _ in range(operations):
            if not self._step(rank, second and len(self._processes(rank)) == 2, timeouts=True):
                return

    def advance_to(self, iteration: int) -> None:
        for _ in range(checked_number("iteration", iteration, 0, self.iterations) - self._decided):
            self.advance()
            if self._interrupted:
                return

    def advance(self) -> None:
        """Run the ranks round-robin, except paused ones, until they reach the next iteration or are stuck.

        Timeouts expire only when no rank can make progress: first those of store waits and heartbeats, and then the
        one for which a new job waits for absent ranks.
        """
        self._begin()
        awake = [rank for rank in self.ranks if rank not in self._frozen]
        target, standstills = self._decided + 1, 0
        seen: set[State] = set()
        while not self._interrupted and len(seen) < _MOST_ROUNDS:
            seen.add(self.run.state)
            late = any(_iteration(p) < target for rank in awake for p in self._processes(rank) if p.at not in _ENDED)
            for rank in awake:
                if any(_is_behind(p, target) for p in self._processes(rank)):
                    self._turn(rank, timeouts=standstills > 0 and late)
            if standstills and late:
                self._take_all(_is_time_passing, _FOUNDING if standstills > 1 else ())
            if self.run.state in seen:
                if not late:
                    return
                if standstills == 2:
                    break
                standstills += 1
                seen.clear()
        if not self._interrupted and not self._frozen:
            self._run_fairly()  # A hang that shows now, and not only at the end, is much quicker to shrink.

    def clean_up(self, rank: int) -> None:
        self._begin(rank)
        self._take_all(lambda action: action.name == "clean_up" and action.rank == rank)

    def follow(self, rank: int) -> None:
        self._begin(rank)
        for each in self.run.options(()):
            if (each.action.name, each.action.rank) == ("follow", rank):
                self._take(each)
                return

    def let_time_pass(self) -> None:
        self._begin()
        self._take_all(_is_time_passing, _FOUNDING)

    def freeze(self, rank: int) -> None:
        self._begin(rank)
        self._require("freeze", *_MISJUDGED)
        self._frozen.add(rank)

    def inject(self, event: str, rank: int | None = None) -> bool:
        """Apply an event such as "crash" to `rank` now, if it is possible in this state, and return whether it was.

        `rank` is None for an event of the store. An event that happens during a store operation, such as a lost reply,
        cannot be applied here: queue it with `schedule`.
        """
        self._begin(*(() if event in ("lose_store", "move_store") else (rank,)))
        budget, name = _EVENTS[event]
        self._require(event, "moves" if event == "move_store" else budget)
        for each in self.run.options([budget]):
            if each.action.name == name and _struck(each.action) == rank:
                if event == "crash":
                    self._frozen.discard(each.action.rank)
                    self._due = [due for due in self._due if due[1] != rank]
                return self._take(each)
        return False

    def schedule(self, event: str, rank: int) -> None:
        """Apply an event such as "lose_reply" to the rank now, or queue it for the rank's first step that allows it."""
        event = event if event in _EVENTS else names.named(str(event), RARE, "event")
        if not self.inject(event, rank) and (event, rank) not in self._due:
            self._due.append((event, rank))

    def run_without_faults(self) -> None:
        """Run the ranks, without new faults, until they agree on the next iteration, finish the job or are stuck.

        Faults that are already queued may still happen.
        """
        self._begin()
        if self._frozen or self._due:
            self.advance()
            self._frozen.clear()
            self._due.clear()
        else:
            self.is_over = not self._run_fairly()

    # --- Liveness

    def _run_fairly(self) -> bool:
        """Run all processes round-robin, with timeouts, until they agree on a new iteration or violate a property.

        Returns False if neither happens, because the job has finished or hangs. A hang is recorded as a violation.
        """
        decided = self._decided
        seen: dict[State, int] = {}
        while self.run.state not in seen and len(seen) < _MOST_ROUNDS:
            seen[self.run.state] = len(self.run.actions)
            for rank in self.ranks:
                self._turn(rank, timeouts=True)
            self._take_all(lambda action: _is_time_passing(action) or action.name == "follow", _FOUNDING)
            if self._interrupted or self._decided > decided:
                return True
        self._note_hang(seen.get(self.run.state))
        return False

    def _note_hang(self, loop: int | None) -> None:
        """Record a hang as a violation, if the run makes no more progress and a liveness property is unmet.

        `loop` is the index of the earlier state to which the run has cycled back, or None if no cycle was found.
        """
        state = self.run.state
        missed = [goal for goal in self.system.goals if not goal.reached(state) and not goal.excused(state)]
        if missed and self.run.failure is None and not self._lacks_a_join_timeout():
            ranks = " and ".join(f"rank {rank}" for rank in self.running)
            hang = violation(self.run.trace, missed[0].id, f"no more faults happen, but {ranks} cannot go on")
            self.violations.setdefault(HANG, hang._replace(loop=None if loop == len(self.run.actions) else loop))

    def _lacks_a_join_timeout(self) -> bool:
        """Return whether a starting job waits for absent ranks only because the model's limit on timeouts is used up.

        A real job would time out and start without those ranks, so this does not count as a hang.
        """
        register = self.run.state.shared.store.get(REGISTER)
        if getattr(register, "iteration", 0):  # the job has started, whoever does not know it yet
            return False
        waiting = (p for rank in self.running for p in self._processes(rank) if getattr(p, "record", None))
        return not self.has_left("join_timeouts") and any(p.k == 0 and not p.join_timeout for p in waiting)

    # --- Steps

    @property
    def _decided(self) -> int:
        return int(self.run.state.shared.ghost.decided)

    def _processes(self, rank: int) -> tuple[Any, ...]:
        local = self.run.state.ranks[rank]
        return getattr(local, "processes", (local,))

    def _begin(self, *ranks: object) -> None:
        for rank in ranks:
            checked_number("the rank", rank, 0, self.ranks[-1])
        self._interrupted = False

    def _require(self, event: str, *any_of: str) -> None:
        if self._allowed.isdisjoint(any_of):
            budget = next((each for each in any_of if each in budgets(self.run.state)), None)
            way_out = f"give the Model {budget}=1 or more" if budget else f"{self.system.name} has no such fault"
            raise ValueError(f"the model does not allow {event}: {way_out}")

    def _turn(self, rank: int, *, timeouts: bool) -> None:
        """Let each process of the rank delete its old store keys and take one step, maybe a timeout if `timeouts`."""
        self._take_all(lambda action: action.name == "clean_up" and action.rank == rank)
        for second in range(len(self._processes(rank))):
            self._step(rank, bool(second), timeouts=timeouts)

    def _step(self, rank: int, second: bool, *, timeouts: bool) -> bool:
        """Let the rank take its next step, or suffer a fault that is queued for it. Return False if neither can happen.

        `second` selects the rank's duplicate process, if a fault has started one. `timeouts` lets a wait time out.
        """
        due = [event for event, struck in self._due if struck == rank]
        offered = self.run.options([*(_EVENTS[event][0] for event in due), *(_MISJUDGED if self._frozen else ())])
        own = [
            each
            for each in offered
            if _struck(each.action) == rank
            and ("second process" in each.action.note) == second
            and (timeouts or "patience ran out" not in each.action.note)
        ]
        for event in due:
            for each in own:
                if _is(event, each.action):
                    self._due.remove((event, rank))
                    return self._take(each)
        misjudging = [each for each in own if each.budget in _MISJUDGED and _asked_about(each.action) in self._frozen]
        usual = [each for each in own if not (each.fault or each.budget or each.action.name in _BACKGROUND)]
        if len(usual) > 1 and "nonce" in usual[0].action.note:  # the library draws it at random
            del usual[len(self.run.actions) % 2]
        return any(self._take(each) for each in (misjudging or usual)[:1])

    def _take_all(self, wanted: Callable[[Action], bool], paid_by: Collection[str] = ()) -> None:
        while found := next((each for each in self.run.options(paid_by) if wanted(each.action)), None):
            if not self._take(found):
                return

    def _take(self, option: Option) -> bool:
        if self._interrupted:
            return False
        decided = self._decided
        self.run.take(option)
        if self._decided > decided:
            self._frozen.clear()
        self._note_violations()
        return True

    def _note_violations(self) -> None:
        if (failure := self.run.failure) is None:
            return
        if not failure.broken:  # then the run is over, and offers no step
            self.violations[LIBRARY], self._interrupted = failure, True
            return
        self.run.failure = None
        for name, wrong in violations(self.system, self.run.state):
            if name not in self.violations:
                self.violations[name], self._interrupted = violation(self.run.trace, name, wrong), True


def _is(event: str, action: Action) -> bool:
    return _EVENTS[event][1] in (action.name, *action.note.split(", "))


def _is_time_passing(action: Action) -> bool:
    return action.name in ("go_stale", "join_timeout", "settle") or action.note == FOR_THE_FENCE


def _struck(action: Action) -> int | None:
    """Return the rank that a model action affects, or None for a fault of the store.

    If the action cuts the network link between two ranks, this is the rank that is at fault.
    """
    if isinstance(action.result, Cut):
        return action.result.culprit
    return None if action.rank == ENVIRONMENT else action.rank


def _asked_about(action: Action) -> object:
    """Return the rank whose heartbeat the action reads."""
    assert action.op is not None
    return getattr(action.op[1][1], "rank", action.op[1][1])


def _iteration(p: Any) -> int:
    """Return the number of the latest iteration that the modelled process `p` knows of, or 0 if it knows none."""
    if hasattr(p, "iteration"):
        return int(p.iteration)
    return 0 if p.record is None else int(p.k)


def _is_behind(p: Any, target: int) -> bool:
    return p.at not in _ENDED and not (p.at in _TRAINING and _iteration(p) >= target)
