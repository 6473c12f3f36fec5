"""The explicit examples of `coxless hypothesis` in lockstep: runs that random steps seldom make.

Each guard of the protocol has a shortest run that needs it, among the named traces. One more run is long enough for
what a crew does only after dozens of iterations. For a store that moves, the example is a decision that outlives it.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing
from functools import partial
from typing import Any

from coxless_model.checker.system import ENVIRONMENT
from coxless_model.hypothesis_machine import Watch
from coxless_model.registry.lookup import entry_of
from coxless_model.runs import itf
from coxless_model.runs.opening import named_traces
from coxless_model.spec.environment import Hardened, hardened
from coxless_model.testing.counterexamples import Folder, counterexample
from coxless_model.testing.run import Option, Run
from coxless_model.testing.shrink import shrunk
from coxless_traces.conformance.protocol.run import LockstepRun
from coxless_traces.conformance.targets import Target

_AFTERWARDS = 12
"""The number of fault-free steps that are added after a trace, to show the guard's effect."""
_LEAVES_AT, _LONG = 16, 36
"""In the long run, rank 0 wins each race until it leaves. Rank 1 goes on alone."""


def follow_explicit_examples(target: Target, folder: Folder, watch: Watch) -> int:
    """Replay a fixed set of rare runs on both model and library, and return how many were replayed.

    `watch` holds the time limit.

    Raises:
        CounterexampleError: The library differs from the model. The run is shrunk and saved in `folder`.
    """
    runs = 0
    for name, system, take_steps in _examples():
        if watch.is_over():
            break
        runs += 1
        _compare(name, partial(LockstepRun, system, target), take_steps, folder, watch)
    return runs


def follow_a_restored_list(new_run: Callable[[], Run], folder: Folder, watch: Watch) -> None:
    """Replay a run of `moving` in which ranks learn of a decision only in a new store, which has no permit for it.

    It raises as `follow_explicit_examples` does.
    """
    _compare("a run that restores a list", new_run, _restore_after_a_move, folder, watch)


def _compare(
    name: str, new_run: Callable[[], Run], take_steps: Callable[[Run], None], folder: Folder, watch: Watch
) -> None:
    with closing(new_run()) as run:
        take_steps(run)
    # Some traces go beyond what the protocol promises. The library has to follow them all the same.
    if run.failure is not None and not run.failure.broken:
        watch.restart()
        shorter = shrunk(run.failure, new_run, partial(watch.is_over, run.failure))
        raise counterexample(run.system, shorter, folder, f"Found in {name}, and shrunk.")


def _examples() -> Iterator[tuple[str, Hardened, Callable[[Run], None]]]:
    for name, path in named_traces().items():
        file = itf.read(path)
        if isinstance(system := file.system, Hardened):
            sound = entry_of(system).sound(system)
            assert isinstance(sound, Hardened)
            yield f"the steps of the trace {name}", sound, partial(_follow, file.actions)
    yield "a long run", hardened(2, _LONG, leaves=1, spared_wakes=3), _go_on_for_long


def _follow(actions: Sequence[Mapping[str, Any]], run: Run) -> None:
    """Extend `run` by a saved trace's `actions`, up to the first impossible one, and then by some fault-free steps.

    The trace may come from a flawed protocol, while `run` uses the correct one. The added steps are those of the rank
    that acted last, where possible.
    """
    rank = 0
    for action in actions:
        wanted = rank, _, _ = action["rank"], action["name"], action["note"]
        same = [each for each in run.options() if (each.action.rank, each.action.name, each.action.note) == wanted]
        if not same:
            break
        run.take(same[0])
    for _ in range(_AFTERWARDS):
        if not (options := _calm(run)):
            return
        run.take(min(options, key=lambda each: each.action.rank != rank))


def _go_on_for_long(run: Run) -> None:
    while options := _calm(run):
        decided = run.state.shared.ghost.decided
        wanted = (
            each
            for each in run.options()
            if (each.action[:2] == (0, "leave") and decided >= _LEAVES_AT)
            or ("spared" in each.action.note and decided % 4)
        )
        run.take(
            next(wanted, None)
            or min(options, key=lambda each: ("ran out" in each.action.note, each.action.name != "clean_up"))
        )


def _restore_after_a_move(run: Run) -> None:
    """Rank 0 decides the second iteration and restores it in a new store, as far as the run's bounds allow that."""
    others = range(1, len(run.state.ranks))
    while options := [each for each in _calm(run) if each.action.name != "arrive"]:
        run.take(min(options, key=lambda each: "ran out" in each.action.note))
    goals = [(rank, "arrive") for rank in others] + [(0, "propose_same_epoch"), (ENVIRONMENT, "move_store")]
    goals += [(0, "follow"), (0, "restore_register")] + [(rank, name) for rank in others for name in ("follow", "sign")]
    for rank, name in goals:
        for _ in range(_AFTERWARDS):
            wanted = [each for each in run.options(["store_losses"]) if each.action[:2] == (rank, name)]
            if options := wanted or [each for each in _calm(run) if each.action.rank == rank]:
                run.take(options[0])
            if wanted or not options:
                break


def _calm(run: Run) -> list[Option]:
    """Return the run's fault-free next steps that do not lead back to a recent state."""
    return [each for each in run.options(()) if not each.fault and each.after not in run.states[-_AFTERWARDS:]]
