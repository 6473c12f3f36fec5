"""Generates and replays runs that cover the library's *fast path*: its shortcut for an iteration without faults.

Whether the fast path takes a step can depend on how the process came there. An example: a winner whose connection
broke learns later that it won, and then the driver sends the wake. So the graph here tells states apart by their
history as well: how many iterations in a row each process has decided through the fast path.
"""

from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.spec.environment import Hardened
from coxless_model.spec.process import Process
from coxless_model.spec.values import Member
from coxless_traces.conformance.protocol.crew_replica import CrewLockstep
from coxless_traces.conformance.protocol.edge_cover import Edge, Graph, Run, Wanted, following, greedy_cover
from coxless_traces.conformance.protocol.lockstep import Difference
from coxless_traces.conformance.protocol.mapping import variants
from coxless_traces.conformance.targets import Target

History = tuple[tuple[Member, int], ...]
"""The processes that decided their last iteration on the fast path (the library's shortcut without faults).

The number is 1, or 2 if the process did so at least twice in a row.
"""


class FastPathRuns(NamedTuple):
    graph: Graph
    """The model's state graph, with each state split by its fast path `History`."""
    transitions: list[Edge]
    """For each transition of the model that the fast path can take, the edge that stands for it."""
    runs: list[Run]


class FastPathCoverage(NamedTuple):
    taken: Counter[str]
    """For each action, how many transitions the fast path took."""
    there: Counter[str]
    """For each action, how many transitions the fast path can take."""
    interrupted: bool = False
    """Whether Ctrl-C ended the replay."""


def fast_path_runs(graph: Graph, wanted: Wanted | None = None) -> FastPathRuns:
    """Return runs that cover each model transition that the library handles in its shortcut for fault-free iterations.

    With the filter `wanted`, only the transitions that it accepts are covered.
    """
    nodes: list[tuple[int, History]] = [(graph.initial, ())]
    numbers = {nodes[0]: 0}
    edges: dict[int, list[Edge]] = {}
    arrival: dict[int, Edge] = {}
    chosen: dict[int, Edge] = {}
    for source, (state, history) in enumerate(nodes):  # the loop appends to this list
        before, own = graph.unpack(state), dict(history)
        edges[source] = []
        for transition in graph.edges[state]:
            after = graph.unpack(transition.target)
            node = (transition.target, _followed(own, before, transition.action, after))
            target = numbers.setdefault(node, len(nodes))
            edge = Edge(source, transition.action, target)
            edges[source].append(edge)
            if target == len(nodes):
                nodes.append(node)
                arrival[target] = edge
            if can_take(own, before, transition.action) and (wanted is None or wanted(transition)):
                chosen.setdefault(id(transition), edge)
    apart = Graph(graph.packed, edges, arrival, 0, lambda number: graph.unpack(nodes[number][0]))
    marked = set(map(id, chosen.values()))
    runs = [*greedy_cover(apart, lambda edge: id(edge) in marked)]
    return FastPathRuns(apart, [*chosen.values()], runs)


def can_take(history: Mapping[Member, int], before: State, action: Action) -> bool:
    """Whether the library must handle `action` on its fast path, the shortcut for an iteration without faults.

    `history` says how many iterations in a row each process has decided that way. A crash counts if it happens while
    the fast path waits for a reply.
    """
    if action.rank == ENVIRONMENT or action.name not in (
        "arrive",
        "await_barrier",
        "propose_same_epoch",
        "wake",
        "crash",
    ):
        return False
    process = _acting(before, action)
    if process.me is None or process.record is None or not process.member:
        return False
    if process.at == "wake":
        return history.get(process.me, 0) >= (2 if "spared" in variants(action.note) else 1)
    if process.record.attention or process.flag not in ("", "o"):
        return False
    return action.name != "crash" or process.at in ("await_barrier", "propose_same_epoch")


def _acting(state: State, action: Action) -> Process:
    process: Process = state.ranks[action.rank].processes["second process" in action.note]
    return process


def _followed(history: Mapping[Member, int], before: State, action: Action, after: State) -> History:
    """Return the counts in `history`, updated for the model's step `action`.

    Each count is how many iterations in a row (at most 2) a process has decided on the fast path, the library's
    shortcut for an iteration without faults.
    """
    if action.rank == ENVIRONMENT or (not history and action.name != "propose_same_epoch"):
        return tuple(history.items())
    counts = dict(history)
    processes = {process.me: process for process in after.ranks[action.rank].processes}
    for old in before.ranks[action.rank].processes:
        if old.me is None or old.record is None:
            continue
        new = processes.get(old.me)
        if new is None or new.record is None or not new.member:
            counts.pop(old.me, None)
        elif not new.record.same(old.record):
            kept = new.record.epoch == old.record.epoch and not new.record.attention
            if action.name == "propose_same_epoch" and kept and old == _acting(before, action):
                counts[old.me] = min(2, counts.get(old.me, 0) + 1)
            else:
                counts.pop(old.me, None)
    return tuple(sorted(counts.items()))


class FastPathLockstep(CrewLockstep):
    """Replays a run through the public API, and also compares which of its steps the fast path takes."""

    _in_a_row: History = ()

    def _take(self, before: State, action: Action, after: State) -> list[Difference]:
        history, by = dict(self._in_a_row), ("the driver", "the fast path")
        self._in_a_row = _followed(history, before, action, after)
        differences, can = super()._take(before, action, after), can_take(history, before, action)
        if differences or can == self.on_fast_path:
            return differences
        return [Difference("the step is taken by", by[can], by[self.on_fast_path])]


def replay_fast_path(
    system: Hardened,
    target: Target,
    cover: FastPathRuns,
    runs: Sequence[Run],
    on_run: Callable[[int], None] | None = None,
    *,
    interrupting: bool = False,
) -> FastPathCoverage:
    """Replay model runs on real `Crew` objects, and count the transitions that the library's fast path handled.

    The fast path is the shortcut for an iteration without faults. Ctrl-C ends the replay.

    Args:
        system: The model.
        target: The store.
        cover: The state graph, the transitions in it that the fast path must handle, and runs that cover them.
        runs: Some of `cover.runs`, or any other runs of its graph.
        on_run: Called with the number of each run when it is done.
        interrupting: Whether to inject exceptions into `Crew.advance` as a signal handler would, and call it again.

    Raises:
        Mismatch: Model and library differ, or the fast path handled a step that it must not, or missed one.
    """
    wanted = set(map(id, cover.transitions))
    taken: dict[int, Edge] = {}
    interrupted = False
    try:
        for number, run in enumerate(runs):
            lockstep = FastPathLockstep(system, target, [edge.action for edge in run], interrupting=interrupting)
            with following(lockstep, cover.graph, run):
                for edge in run:
                    lockstep.step(cover.graph.unpack(edge.source), edge.action, cover.graph.unpack(edge.target))
                    if id(edge) in wanted:
                        taken[id(edge)] = edge
            if on_run is not None:
                on_run(number)
    except KeyboardInterrupt:
        interrupted = True
    return FastPathCoverage(
        Counter(edge.action.name for edge in taken.values()),
        Counter(edge.action.name for edge in cover.transitions),
        interrupted,
    )
