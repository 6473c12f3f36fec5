"""Turns a scenario's `advance` into model steps. Each rank runs until it blocks; timeouts fire only if all do."""

from collections.abc import Sequence
from typing import NamedTuple

from coxless_model.checker.system import Action
from coxless_model.moves.moving import Moving
from coxless_model.spec.environment import Hardened
from coxless_model.testing.run import Option, Run

TIMEOUT_ROUNDS = 8
"""A job is stuck once every waiting rank has timed out this many times in one advance."""
BEGINNING = ("arrive", "read_arrived")
"""The steps with which a rank begins to decide the next iteration: in a running job, and in a new one."""


class Strike(NamedTuple):
    """A fault that a scenario has scheduled for one rank, to happen on the way to the next iteration."""

    budget: str
    rank: int
    step: str | None
    """The protocol step at which the fault happens; None for any step. A suspected rank takes no steps."""
    call: str
    """The scenario call that scheduled the fault, as text for error messages."""


class ImpossibleError(ValueError):
    """Raised when the modelled job cannot do what the scenario asks for."""


def missed(strike: Strike, target: int, actions: Sequence[Action]) -> ImpossibleError:
    """Return the error for a scheduled fault (`strike`) that did not happen on the way to iteration `target`.

    The message lists the protocol steps that the fault's rank did take in `actions`.
    """
    taken = dict.fromkeys(each.name for each in actions if each.rank == strike.rank and each.op)
    return ImpossibleError(
        f"{strike.call} cannot happen on the way to iteration {target}. "
        f"The steps that rank {strike.rank} takes: {', '.join(taken) or 'none'}"
    )


def faults_of(run: Run, budget: str, rank: int) -> list[Option]:
    """Return the run's possible next steps in which this rank suffers the fault named by `budget`, e.g. "crashes"."""
    return [each for each in run.options([budget]) if (each.budget, each.action.rank) == (budget, rank)]


class Scheduler:
    """Chooses the order of the ranks' protocol steps in a scenario, until they have agreed on a target iteration.

    It stops once each live rank trains in that iteration or waits to join.
    """

    def __init__(self, system: Hardened, run: Run, target: int, order: Sequence[int], strikes: Sequence[Strike] = ()):
        """Prepare to extend `run`, a run of the protocol's model `system`, until the ranks reach iteration `target`.

        `order` lists the ranks that run, highest priority first. `strikes` are the faults to inject on the way.
        """
        self._system, self._run, self._target, self._order = system, run, target, order
        self._strikes = [each for each in strikes if each.budget != "suspicions"]
        self._suspected = [each for each in strikes if each.budget == "suspicions"]
        self._start = len(run.actions)
        self._timed_out: set[int] = set()
        self._rounds = 0

    def run(self) -> None:
        """Run the ranks until they reach the target iteration, or until a property is violated.

        Raises ImpossibleError if a scheduled fault cannot happen, or if the ranks cannot get to that iteration.
        """
        most = self._start + 200 * len(self._order) * (len(self._order) + TIMEOUT_ROUNDS)
        while self._run.failure is None:
            if self._run.state.shared.ghost.void and isinstance(self._system, Moving):
                raise ImpossibleError(
                    "the new store would go back behind an old one, and the protocol promises little then (the move "
                    "clause): let a participant of the last iteration follow first"
                )
            if self._run.state.shared.ghost.void:
                raise ImpossibleError(
                    "no running rank could restore what the store has lost, and the protocol promises nothing then "
                    "(the store-loss clause): let a rank that has trained an iteration survive the loss of the store"
                )
            if self._rounds > TIMEOUT_ROUNDS or len(self._run.actions) > most:
                raise ImpossibleError(self._why_stuck())
            if (step := self._next(self._order)) is not None:
                self._run.take(self._struck(step))
            elif self._decided() and not any(map(self._behind, self._order)):
                self._check_strikes()
                return
            else:
                self._time_out()

    def run_left_behind(self) -> None:
        """Run ranks that have stayed on an old store for as long as they get anywhere, with a few timeouts each."""
        while self._run.failure is None and self._rounds < TIMEOUT_ROUNDS // 2:
            if (step := self._next(self._order)) is not None:
                self._run.take(step)
            else:
                self._time_out()

    def _decided(self) -> bool:
        return bool(self._run.state.shared.ghost.decided >= self._target)

    def _behind(self, rank: int) -> bool:
        return any(p.record is None or p.k < self._target for p in self._run.state.ranks[rank].processes)

    def _next(self, ranks: Sequence[int], *, timeout: bool = False) -> Option | None:
        """Return a fault-free next step of the first of `ranks` that has one, or None if none has.

        With `timeout`, only steps in which a wait times out are considered. Without it, only the other steps are.
        """
        frozen = () if self._decided() else [each.rank for each in self._suspected]
        for rank in ranks:
            if rank in frozen:
                continue
            for each in self._run.options(()):
                if each.action.rank != rank or each.fault or _is_silence(each) or each.action.name == "follow":
                    continue
                allowed = self._behind(rank) or not (timeout or each.action.name in BEGINNING)
                if allowed and timeout == ("patience ran out" in each.action.note):
                    return each
        return None

    def _struck(self, step: Option) -> Option:
        """Return the scheduled fault that is due in place of `step`, or `step` itself if none is.

        The fault is removed from the schedule, unless it pauses a rank, which lasts until the iteration is agreed on.
        """
        action = step.action
        if any(_reads_heartbeat(action, each.rank) for each in self._suspected):
            return self._fault("suspicions", action) or step
        for strike in self._strikes:
            if (
                strike.rank == action.rank
                and strike.step in (None, action.name)
                and (fault := self._fault(strike.budget, action))
            ):
                self._strikes.remove(strike)
                return fault
        return step

    def _fault(self, budget: str, instead: Action) -> Option | None:
        faults = faults_of(self._run, budget, instead.rank)
        if budget in ("suspicions", "lost_replies"):
            faults = [each for each in faults if each.action.op == instead.op]
        # An operation that has a reply is applied. `set` and `append` have none, so they are lost themselves.
        return min(faults, key=lambda each: "not applied" in each.action.note, default=None)

    def _time_out(self) -> None:
        """Let the next timeout expire, because no rank can make progress.

        First each rank's store wait times out, one per call. Then the heartbeats of dead ranks go stale. Last, a new
        job stops waiting for absent ranks.
        """
        if step := self._next([rank for rank in self._order if rank not in self._timed_out], timeout=True):
            self._timed_out.add(step.action.rank)
            self._run.take(self._struck(step))
            return
        self._timed_out.clear()
        self._rounds += 1
        while silence := next(filter(_is_silence, self._run.options(())), None):
            self._run.take(silence)
        for rank in self._order if self._target == 1 and self._rounds > 1 else ():
            for each in faults_of(self._run, "join_timeouts", rank):
                self._run.take(each)

    def _check_strikes(self) -> None:
        actions = self._run.actions[self._start :]
        for strike in self._strikes:
            raise missed(strike, self._target, actions)
        for strike in self._suspected:
            if not any(_reads_heartbeat(each, strike.rank) and "wrong suspicion" in each.note for each in actions):
                raise ImpossibleError(f"{strike.call} cannot happen: nobody waits for rank {strike.rank}")

    def _why_stuck(self) -> str:
        frozen = [each.rank for each in self._suspected]
        running = [rank for rank in sorted(self._order) if self._run.state.ranks[rank].processes and rank not in frozen]
        least = self._system.setting.min_ranks
        if len(running) < least:
            way_out = "suspect fewer ranks, or give the job more than min_ranks" if frozen else "restart one"
            return f"iteration {self._target} needs {least} of the ranks, and {len(running)} can take part: {way_out}"
        if any(each.name == "await_permit" for each in self._run.actions[self._start :]):
            return (
                f"the ranks {running} get no permit for iteration {self._target}: only the newest store gets one, and "
                "only when a member of each list of the fence has followed to it or has crashed"
            )
        return f"the ranks {running} do not all get to iteration {self._target}: they wait or loop without end"


def _reads_heartbeat(action: Action, rank: int) -> bool:
    return action.name == "read_heartbeat" and action.op is not None and action.op[1][1].rank == rank


def _is_silence(each: Option) -> bool:
    return each.action.name in ("go_stale", "settle")
