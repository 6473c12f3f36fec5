"""Finds an order of all recorded lines that the model can follow.

Every process has recorded its own lines in order. The search keeps a cursor into each thread of the recording, and the
state that the model has come to. order.py says which line comes next, and explain.py lets the model do what it tells.
Only where that leaves a choice can the search go back. So its time is linear in the number of lines.
"""

from collections import deque
from collections.abc import Iterator
from itertools import islice
from typing import Any, NamedTuple

from coxless_model.checker.system import Action
from coxless_traces import translation
from coxless_traces.recordings.files import Progress, no_progress
from coxless_traces.recordings.ranks import EVENTS, FOREVER, Item
from coxless_traces.validate.alone import Impossible, impossible_line
from coxless_traces.validate.explain import CLEAN_UP, LOST
from coxless_traces.validate.order import next_nodes
from coxless_traces.validate.search_node import Node, Run

UNRECORDED = ("crash", "leave", "join_timeout", "restart", "second_process")
"""What the model can do at any time, and what leaves no line."""
PATIENCE = 50_000
"""The search gives up without a verdict after this many steps back, and one more for each step of the run."""
DOUBT = 1000
"""After this many steps back without getting further, it asks whether a line is impossible in any order."""
REMEMBERED = 4000
"""How many choices the search can go back, and how many nodes it recognises."""
SLACKS = (100_000_000, 3_000_000_000, FOREVER)
"""How far (ns) the estimated times of several clocks are taken to be off, in turn. The last excludes no order."""
KEPT = 20_000
"""For the trace of an explained prefix, this many steps are kept, from the beginning."""


class Result(NamedTuple):
    """What a search has found."""

    run: Run
    node: Node
    """Where every line is explained. If there is no such node: the one where most lines are."""
    complete: bool
    """Whether every line is explained."""
    steps_back: int
    gave_up: bool = False
    """Whether orders were left that might explain every line."""
    path: tuple[tuple[Action, ...], ...] = ()
    """If not complete: what the model did on the way to the node, step by step, at most KEPT steps."""
    impossible: Impossible | None = None
    """If not complete: a line that is impossible in every order."""


class _Visited:
    """The latest nodes at which two orders may meet. A node that is met again has led nowhere."""

    def __init__(self) -> None:
        self._positions: dict[tuple[tuple[int, int], ...], list[Any]] = {}

    def again(self, node: Node) -> bool:
        known, position = self._positions.setdefault(node.cursors, []), node.position()
        if position in known:
            return True
        known.append(position)
        if len(self._positions) > REMEMBERED:
            del self._positions[next(iter(self._positions))]
        return False


def search(run: Run, progress: Progress = no_progress) -> Result:
    """Find the order. Times that are only estimated are trusted less and less, until one is found."""
    if run.timed:
        return _search(run, progress, doubted=False)
    first = result = _search(run._replace(slack=SLACKS[0]), progress, doubted=False)
    for slack in SLACKS[1:]:
        if not result.complete and result.impossible is None:
            result = _search(run._replace(slack=slack), progress, doubted=True)
    cut_off = run.until != FOREVER and result.impossible is None  # nobody knows which lines came after that
    return result if result.complete else first._replace(gave_up=result.gave_up or cut_off)


def _search(run: Run, progress: Progress, *, doubted: bool) -> Result:
    """Take the safe lines, and search depth first where there is a choice. `doubted`: no line is impossible."""
    losses = ((run.environment, 0),) if run.threads[run.environment] else ()
    node = Node(losses, run.system.initial(), ((),) * run.system.setting.ranks)
    choices: deque[tuple[int, Iterator[Node]]] = deque(maxlen=REMEMBERED)
    visited, total = _Visited(), sum(map(len, run.threads))
    path: list[tuple[Action, ...]] = []
    best = Result(run, node._replace(explained=-1), False, 0)
    depth = steps_back = 0
    latest = 0
    forgot = False
    while not _is_complete(run, node):
        progress("finding the order", node.explained, total)
        following = next_nodes(run, node._replace(actions=()))
        advanced, latest = node.latest != latest, node.latest
        forced = isinstance(following, list) and len(following) == 1
        if (advanced or not forced) and visited.again(node):
            following, forced = [], False
        ways = iter(following)
        after = next(ways, None)
        if after is None and node.explained > best.node.explained:
            best = Result(run, node, False, steps_back, path=tuple(path))
        elif after is not None and not forced:
            forgot |= len(choices) == REMEMBERED
            choices.append((depth, ways))
        while after is None:
            if not doubted and (not choices or steps_back > best.steps_back + DOUBT or steps_back > PATIENCE + total):
                doubted = True
                if (impossible := impossible_line(run, progress)) is not None:
                    return best._replace(steps_back=steps_back, impossible=impossible)
            if not choices or steps_back > PATIENCE + total:
                return best._replace(steps_back=steps_back, gave_up=bool(choices) or forgot)
            steps_back, depth = steps_back + depth - choices[-1][0] + 1, choices[-1][0]
            del path[depth:]
            if (after := next(choices[-1][1], None)) is None:
                choices.pop()
        ghost = after.state.shared.ghost
        node = after._replace(broken=ghost.wrong) if after.broken is None and ghost.void else after
        depth += 1
        if depth <= KEPT:
            path.append(node.actions)
    return Result(run, node, True, steps_back, path=tuple(path))


def _is_complete(run: Run, node: Node) -> bool:
    """Whether every line is explained, or every line that ended before a file was full."""
    coming = run.recordings[node.upcoming : node.upcoming + 1]
    if not node.cursors and not coming:
        return True
    if run.until == FOREVER:
        return False
    waiting = [run.threads[thread][at] for thread, at in node.cursors]
    until = run.until - min(run.slack, SLACKS[1])
    return all(item.end > until for item in waiting) and all(one.begin > until for one in coming)


def lines_of(run: Run) -> int:
    """How many lines the ranks have recorded."""
    return _count(run.threads[: run.environment])


def lines_explained(run: Run, node: Node) -> int:
    """How many of them are explained at a node."""
    left = [run.threads[thread][at:] for thread, at in node.cursors if thread != run.environment]
    return lines_of(run) - _count([*left, *run.threads[2 * node.upcoming : run.environment]])


def _count(threads: list[tuple[Item, ...]]) -> int:
    return sum(not item.extra for items in threads for item in items)


def first_unexplained(result: Result) -> tuple[Item | None, Node]:
    """The line at which the search could not go on, and the node before it. None if only a store loss is left.

    If several lines wait, it is one that touches no store, as another order would not help it; else the one
    that ended first. A line that is impossible by itself comes before all, unless the reply just before it is wrong.
    """
    run, node = result.run, result.node
    waiting = [run.threads[thread][at] for thread, at in node.cursors if thread != run.environment]
    if result.impossible is None:
        return min(waiting, key=lambda item: (item.kind not in EVENTS, item.end), default=None), node
    wrong = result.impossible.item
    before = (item for item in waiting if item.file == wrong.file and 0 <= wrong.line - item.line <= 1)
    alone = (wrong, result.impossible.node or node)
    return next(((item, node) for item in before if item.kind not in CLEAN_UP), alone)


def possible_lines(run: Run, node: Node, item: Item) -> tuple[str, ...]:
    """What the rank could have recorded instead of an unexplained line, in the words of a recording."""
    recording = next(number for number, one in enumerate(run.recordings) if one.name == item.file)
    slot = node.slot(run, recording)
    if slot is not None and item.kind not in CLEAN_UP:
        process = node.process(slot)
        if recording in node.decided and process.record is not None:
            return (f"decision: {str(translation.record(process.record))!r}",)
        if process.at == "arrive" and all(other != recording for other, _ in node.voted):
            return (f"vote: at iteration {process.k}",)
    rank = run.recordings[recording].rank
    steps = run.system.local_steps(rank, node.state.shared, node.state.ranks[rank])
    actions = [step.action for step in islice(steps, 40) if step.action.name not in UNRECORDED]
    wanted = [action for action in actions if (action.name == "clean_up") == (item.kind in CLEAN_UP)]
    return tuple(dict.fromkeys(map(_as_line, wanted)))


def _as_line(action: Action) -> str:
    """An action of the model as a recording tells it."""
    if action.op is None:
        return action.name
    operation = translation.operation(action.name, action.op)
    step, *arguments = operation
    line = f"{step}: {type(operation).__name__}({', '.join(map(repr, arguments))})"
    if action.op[0] not in ("set", "append", "delete_key") and not any(word in action.note for word in LOST):
        line += f" -> {translation.reply(action)!r}"
    return f"{line} [{action.note}]" if action.note else line
