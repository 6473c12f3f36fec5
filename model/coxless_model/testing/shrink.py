"""Finds a small part of a list, or of a run, that still fails, by delta debugging (Zeller, Hildebrandt 2002)."""

from collections.abc import Callable, Sequence

from coxless_model.checker.results import Limits
from coxless_model.checker.search import explore
from coxless_model.checker.system import Action, System
from coxless_model.registry.lookup import entry_of
from coxless_model.testing.run import Failure, Option, Run, budgets, violation

_SEARCHED = Limits(states=4000)


def smallest[T](items: Sequence[T], fails: Callable[[tuple[T, ...]], bool], over: Callable[[], bool]) -> tuple[T, ...]:
    """Shrink a failing list by removing as many items as possible. The rest keep their order.

    Args:
        items: The list that has failed.
        fails: Returns whether a given sublist still fails.
        over: Returns True once the time limit has passed. At least one sublist is tried anyway.

    Returns:
        The smallest list that was seen to fail.
    """
    best, parts = tuple(items), 2
    while len(best) > 1:
        size = -(-len(best) // parts)
        starts = range(0, len(best), size)
        chunks = [best[at : at + size] for at in starts]
        rests = [best[:at] + best[at + size :] for at in starts if len(starts) > 2]
        for candidate in [*chunks, *rests]:
            if fails(candidate):
                parts = 2 if len(candidate) <= size else max(parts - 1, 2)
                best = candidate
                break
            if over():
                return best
        else:
            if parts >= len(best):
                return best
            parts = min(2 * parts, len(best))
        if over():
            return best
    return best


def shrunk(failure: Failure, new_run: Callable[[], Run], over: Callable[[], bool] = lambda: False) -> Failure:
    """Return a shorter run that fails in the same way as `failure`, found by leaving out steps.

    Args:
        failure: The run that has failed.
        new_run: Starts a fresh run of the same model, in which a shorter list of steps is tried.
        over: Returns True once the time limit has passed.
    """
    best = failure

    def fails(actions: Sequence[Action]) -> bool:
        nonlocal best
        again = _repeated(actions, new_run)
        if again is None or again.title != failure.title:
            return False
        if len(again.trace.actions) < len(best.trace.actions):
            best = again
        return True

    length = len(best.trace.actions) + 1
    while len(best.trace.actions) < length and not over():
        length = len(best.trace.actions)
        smallest(best.trace.actions, fails, over)
    return best


def in_a_smaller_job(
    system: System, failure: Failure, over: Callable[[], bool] = lambda: False
) -> tuple[System, Failure]:
    """Shrink a failure by searching a model with fewer machines or savepoints for a shorter run that fails alike.

    Returns that model and run, or `system` and `failure` if a brief search finds none. `over` returns True once the
    time limit has passed. Merely deleting steps gains little here, since every machine takes part in each agreement.
    """
    if not failure.broken:
        return system, failure
    first, last = (budgets(failure.trace.states[each]) for each in (0, -1))
    spent = {name: most - last[name] for name, most in first.items() if most > last[name]}
    model = entry_of(system)
    # A user's property may count on the size of the job.
    for small in model.smaller(system, spent, same_size=model.is_own(system, failure.broken)):
        if over():
            break
        for found in explore(small, limits=_SEARCHED, properties=[failure.broken]).counterexamples:
            if len(found.trace.actions) < len(failure.trace.actions):
                return small, violation(found.trace, failure.broken, found.wrong)
    return system, failure


def _repeated(actions: Sequence[Action], new_run: Callable[[], Run]) -> Failure | None:
    """Replay the actions in a new run, skipping those that are not possible. Return its failure, if any."""
    run = new_run()
    try:
        for action in actions:
            if (option := _again(run.options(), action)) is not None:
                run.take(option)
    finally:
        run.close()
    return run.failure


def _again(options: Sequence[Option], wanted: Action) -> Option | None:
    """Return the possible next step that best matches `wanted`, an action of the run that is being shrunk, or None.

    It must be the same kind of step by the same rank. The values that it reads or writes may differ, since shrinking
    has removed earlier steps.
    """
    alike = [option for option in options if _kind(option.action) == _kind(wanted)]
    return next((option for option in alike if option.action == wanted), alike[0] if alike else None)


def _kind(action: Action) -> tuple[int, str, str]:
    return action.rank, action.name, action.note
