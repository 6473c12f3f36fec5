"""Turns a scenario's `advance` into steps of the naive protocol, in an order that avoids its races.

All ranks finish a phase before one begins the next, and the winner is done before the others look for its signal. So
without a fault nothing goes wrong. The races are left to the searches of `Model`.
"""

from collections.abc import Sequence

from coxless_model.spec.naive import DOWN, RESTARTING, WINNING, Process
from coxless_model.testing.run import Option, Run, violation
from coxless_model.testing.scheduler import ImpossibleError, Strike, faults_of, missed

_PHASES = (
    *(RESTARTING, ("train",), ("ready",), ("look", "ask_active"), ("compete",), ("check",)),
    *(WINNING, ("await_ready", "read_ready")),
)
_PHASE_OF = {place: number for number, places in enumerate(_PHASES) for place in places}


class NaiveScheduler:
    """Schedules the steps of the naive protocol for a scenario, until every running rank trains iteration `target`."""

    def __init__(self, run: Run, target: int, order: Sequence[int], strikes: Sequence[Strike] = ()) -> None:
        """Prepare to extend `run`, a run of the naive protocol's model, until the ranks reach iteration `target`.

        `order` lists the running ranks by priority: the first that competes wins the race to increment the counter.
        `strikes` are the faults to inject on the way.
        """
        self._run, self._target, self._order = run, target, order
        self._strikes = list(strikes)
        self._frozen = {each.rank for each in strikes if each.budget == "suspicions"}
        self._start = len(run.actions)
        self._seen: set[tuple[int, Process]] = set()
        self._polling: set[int] = set()
        """The polling ranks: those that have repeated a state since the store or a heartbeat last changed."""

    def run(self) -> None:
        """Run the ranks until they reach the target iteration, or until a property is violated, as by a hang.

        Raises ImpossibleError if a scheduled fault cannot happen, or if the ranks cannot get to that iteration.
        """
        run = self._run
        most = self._start + 100 * len(run.state.ranks) ** 2
        while run.failure is None and self._behind() and len(run.actions) < most:
            silence = (each for each in run.options(()) if each.action.name == "go_stale")
            if (step := self._next() or next(silence, None)) is None:
                break
            self._take(self._struck(step))
        if run.failure is not None:
            return
        for strike in self._strikes:
            raise missed(strike, self._target, run.actions[self._start :])
        alive = [rank for rank, p in enumerate(run.state.ranks) if p != DOWN]
        if self._target and not set(alive) - self._frozen:
            raise ImpossibleError(f"no rank can take part in iteration {self._target}: restart one, or suspect fewer")
        if behind := self._behind():
            if len(behind) < len(alive) or len(run.actions) >= most:
                raise ImpossibleError(f"the ranks {behind} do not get to iteration {self._target}: they wait or loop")
            self._hang()

    def _behind(self) -> list[int]:
        """Return the running ranks that have not reached the training step of the target iteration."""
        ranks = ((rank, self._run.state.ranks[rank]) for rank in self._order)
        return [rank for rank, p in ranks if p != DOWN and (p.at != "train" or p.iteration < self._target)]

    def _next(self) -> Option | None:
        """Return the next fault-free step of the rank that is furthest behind, or None if no rank can make progress."""
        free = set(self._behind()) - self._frozen - self._polling
        steps = (each for each in self._run.options(()) if each.action.op and each.action.rank in free)
        return min(steps, key=self._turn, default=None)

    def _turn(self, step: Option) -> tuple[int, int]:
        action = step.action
        place = self._order.index(action.rank)
        last_wins = action.name == "set_consensus" and action.op is not None and action.op[0] == "set"
        return _PHASE_OF[self._run.state.ranks[action.rank].at], -place if last_wins else place

    def _struck(self, step: Option) -> Option:
        """Return the scheduled fault that is due in place of `step`, and unschedule it. If none is, return `step`."""
        action = step.action
        if action.name == "read_heartbeat" and action.op is not None and (read := action.op[1][1]) in self._frozen:
            self._strikes = [each for each in self._strikes if (each.budget, each.rank) != ("suspicions", read)]
            return next(each for each in faults_of(self._run, "skews", action.rank) if each.action.op == action.op)
        for strike in self._strikes:
            if (strike.budget, strike.rank, strike.step) == ("crashes", action.rank, action.name):
                self._strikes.remove(strike)
                return faults_of(self._run, "crashes", action.rank)[0]
        return step

    def _take(self, step: Option) -> None:
        before, rank = self._run.state, step.action.rank
        self._run.take(step)
        if (step.after.shared.store, step.after.shared.pulse) != (before.shared.store, before.shared.pulse):
            self._seen.clear()
            self._polling.clear()
            return
        self._seen.add((rank, before.ranks[rank]))
        if (rank, step.after.ranks[rank]) in self._seen:
            self._polling.add(rank)

    def _hang(self) -> None:
        """Record that the run hangs. First let the ranks poll once more, so that the trace shows their endless loop."""
        run, loop = self._run, len(self._run.actions)
        self._seen.clear()
        self._polling.clear()
        while step := self._next():
            self._take(step)
        wrong = f"the ranks that are left wait for ever, and never get to iteration {self._target}"
        run.failure = violation(run.trace, "L1", wrong)._replace(loop=loop if len(run.actions) > loop else None)
