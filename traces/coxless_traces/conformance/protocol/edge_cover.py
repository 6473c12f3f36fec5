"""Runs that together take every transition of a model at least once, and their replay on a real store.

To find the runs with the fewest steps is the directed Chinese postman problem with resets: take every edge at least
once, where each state also has an arc back to the initial state. A small graph is solved exactly, as a minimum cost
flow. A larger graph is walked greedily: take an edge that was not taken before; if there is none here, go to the
nearest one; if none is near, start again from the initial state.
"""

import random
from array import array
from collections import Counter, deque
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import lru_cache
from statistics import median
from time import perf_counter
from typing import NamedTuple

import networkx as nx

from coxless.errors import StoreUnreachableError
from coxless_model.checker.interning import LOCAL_BITS, Packed, Steps
from coxless_model.checker.results import Trace
from coxless_model.checker.symmetry import Symmetry
from coxless_model.checker.system import Action, State, System
from coxless_model.spec.environment import Hardened
from coxless_traces.conformance.protocol.lockstep import Lockstep, Mismatch, raised
from coxless_traces.conformance.protocol.walks import replayable
from coxless_traces.conformance.targets import Target

EXACT_BELOW = 3000
"""Number of edges below which the cover is exact.

Network simplex takes seconds for a graph of this size. For a hundred thousand edges it takes far longer than the
replay itself.
"""
RESET_COST = 4
"""The cost of a restart of the replay, in steps. A restart clears the store and opens new connections."""
NEARBY = 400
"""How many states the greedy walk searches for the next edge before it starts again from the initial state."""


class Edge(NamedTuple):
    source: int
    action: Action
    target: int


Run = list[Edge]


class Graph(NamedTuple):
    packed: Packed
    edges: dict[int, list[Edge]]
    """The edges that leave each state. Every reachable state is a key, ordered by distance from the initial state."""
    arrival: dict[int, Edge]
    """For each state except the initial one, the last edge of a shortest path to it."""
    initial: int
    unpack: Callable[[int], State]
    """Returns the state that a number stands for.

    For a recent number it returns the same object again, whose translation is then cached.
    """

    def all_edges(self) -> Iterator[Edge]:
        for edges in self.edges.values():
            yield from edges

    def path(self, state: int) -> Run:
        """Return the edges of a shortest path from the initial state to `state`."""
        path: Run = []
        while state != self.initial:
            edge = self.arrival[state]
            path.append(edge)
            state = edge.source
        return path[::-1]


class Coverage(NamedTuple):
    taken: Counter[str]
    """For each action, how many of the transitions to cover were replayed."""
    there: Counter[str]
    """For each action, how many transitions there are to cover."""
    runs: int
    steps: int
    seconds: float
    median: float
    """Median time of one step (s); 0 if no step was replayed."""
    interrupted: bool = False
    """Whether Ctrl-C ended the replay. The run that it interrupted does not count."""

    @property
    def share(self) -> float:
        there = self.there.total()
        return self.taken.total() / there if there else 1.0


Wanted = Callable[[Edge], bool]


def state_graph(system: System, on_progress: Callable[[int], None] | None = None) -> Graph:
    """Return the graph of the model's reachable states, without the transitions that the library never takes.

    Args:
        system: The model.
        on_progress: Called from time to time with the number of states found so far.

    Raises:
        TooMany: The model has too many different states to encode each as an integer.
    """
    packed = Packed(system)
    successors = _Successors(packed)
    edges: dict[int, list[Edge]] = {}
    arrival: dict[int, Edge] = {}
    waiting = deque([packed.initial])
    seen = {packed.initial}
    while waiting:
        source = waiting.popleft()
        if on_progress is not None and len(edges) % 1000 == 0:
            on_progress(len(seen))
        own = edges[source] = []
        for action, target in successors.of(source):
            if action.name == "read_heartbeat" and not replayable(packed.unpack(source), action):
                continue
            edge = Edge(source, action, target)
            own.append(edge)
            if target not in seen:
                seen.add(target)
                arrival[target] = edge
                waiting.append(target)
    return Graph(packed, edges, arrival, packed.initial, lru_cache(maxsize=1 << 17)(packed.unpack))


class _Successors:
    """Lists the transitions out of a model state that is encoded as an integer, with a cache.

    A rank's steps are computed only once for each combination of the state's values that they read.
    """

    def __init__(self, packed: Packed) -> None:
        self._packed = packed
        # For each actor and its local state, and for each set of pieces of the shared state that its steps have read:
        # the steps, by the values that were read.
        self._known: dict[tuple[int, int], dict[int, dict[int, Steps]]] = {}

    def of(self, key: int) -> Iterator[tuple[Action, int]]:
        packed = self._packed
        number = key >> packed.shift
        wide = packed.codes[number]
        for actor in range(packed.ranks + 1):
            steps = self._steps(
                actor, wide, key >> (LOCAL_BITS * actor) & packed.local_mask if actor < packed.ranks else 0
            )
            for action, onto, difference in zip(steps.actions, steps.onto_shared, steps.onto_local, strict=True):
                yield action, key + ((packed.number_of_code(wide + onto) - number) << packed.shift) + difference

    def _steps(self, actor: int, wide: int, own: int) -> Steps:
        known = self._known.setdefault((actor, own), {})
        for mask, seen in known.items():
            if (steps := seen.get(wide & mask)) is not None:
                return steps
        steps = self._packed.ask(actor, wide, own, self._packed.system.local_steps)
        known.setdefault(steps.mask, {})[wide & steps.mask] = steps
        return steps


def cover(graph: Graph, wanted: Wanted | None = None) -> list[Run]:
    """Return runs from the initial state that together take every edge, or every edge that `wanted` accepts."""
    edges = sum(map(len, graph.edges.values()))
    if wanted is None and edges <= EXACT_BELOW:
        return exact_cover(graph)
    return list(greedy_cover(graph, wanted))


def one_of_each_orbit(graph: Graph) -> Wanted:
    """Return an edge filter for symmetry reduction: of states that differ only in rank numbers, only one keeps edges.

    It keeps the state that was found first. A canonical representative would not do: the library reads heartbeats in
    rank order, so it may never reach that state.
    """
    canonical = Symmetry(graph.packed).canonical
    first: dict[int, int] = {}
    for state in graph.edges:
        first.setdefault(canonical(state), state)
    chosen = frozenset(first.values())
    return lambda edge: edge.source in chosen


# --- Exactly


def exact_cover(graph: Graph) -> list[Run]:
    """Return runs from the initial state that together take every edge of the graph, at the lowest replay cost.

    This is the Chinese postman problem, solved as a minimum-cost flow. Each step costs 1, and starting a new run costs
    `RESET_COST`.
    """
    arriving = Counter(edge.target for edge in graph.all_edges())
    flow_graph = nx.DiGraph()
    cheapest: dict[tuple[int, int], Edge] = {}
    for state, edges in graph.edges.items():
        flow_graph.add_node(state, demand=len(edges) - arriving[state])
        for edge in edges:
            if edge.target != state:
                cheapest.setdefault((state, edge.target), edge)
    for source, target in cheapest:
        flow_graph.add_edge(source, target, weight=1)
    resets = [state for state in graph.edges if state != graph.initial]
    for state in resets:
        # If a step leads back to the initial state, the reset beside it costs more and is never needed.
        if not flow_graph.has_edge(state, graph.initial):
            flow_graph.add_edge(state, graph.initial, weight=RESET_COST)
    _, flow = nx.network_simplex(flow_graph)
    tour = nx.MultiDiGraph()
    tour.add_node(graph.initial)
    for edge in graph.all_edges():
        tour.add_edge(edge.source, edge.target, step=edge)
    for source, targets in flow.items():
        for target, amount in targets.items():
            for _ in range(amount):
                tour.add_edge(source, target, step=cheapest.get((source, target)))
    runs: list[Run] = [[]]
    for source, target, key in nx.eulerian_circuit(tour, source=graph.initial, keys=True):
        step = tour.edges[source, target, key]["step"]
        if step is None:
            runs.append([])
        else:
            runs[-1].append(step)
    return [run for run in runs if run]


# --- Greedily


def greedy_cover(graph: Graph, wanted: Wanted | None = None) -> Iterator[Run]:
    """Yield runs, found greedily, that together take every edge, or every edge that `wanted` accepts.

    The walk begins with the states near the initial one. Of several edges it takes the one whose target is nearest to
    the initial state. This gives few, long runs.
    """
    left = {state: [edge for edge in edges if wanted is None or wanted(edge)] for state, edges in graph.edges.items()}
    depth = {graph.initial: 0}
    for state, edge in graph.arrival.items():
        depth[state] = depth[edge.source] + 1
    for state in graph.edges:
        while left[state]:
            run = graph.path(state)
            for edge in run:
                _take(left, edge)
            here = state
            while True:
                if left[here]:
                    edge = max(left[here], key=lambda edge: (bool(left[edge.target]), -depth[edge.target]))
                    way = [edge]
                elif (nearest := _nearest(graph, left, here, depth)) is not None:
                    way = nearest
                else:
                    break
                run += way
                for edge in way:
                    _take(left, edge)
                here = way[-1].target
            yield run


def _take(left: dict[int, list[Edge]], edge: Edge) -> None:
    own = left[edge.source]
    if edge in own:
        own.remove(edge)


def _nearest(graph: Graph, left: dict[int, list[Edge]], start: int, depth: dict[int, int]) -> Run | None:
    """Return the path from `start` to the nearest state that still has uncovered edges, which `left` lists by state.

    Returns None if there is none nearby, or if a new run gets there more cheaply. `depth` is each state's distance from
    the initial state.
    """
    back: dict[int, Edge | None] = {start: None}
    distance = {start: 0}
    waiting = deque([start])
    while waiting and len(back) < NEARBY:
        here = waiting.popleft()
        for edge in graph.edges[here]:
            there = edge.target
            if there in back:
                continue
            back[there] = edge
            distance[there] = distance[here] + 1
            if left[there] and distance[there] <= depth[there] + RESET_COST:
                way: Run = []
                last = back[there]
                while last is not None:
                    way.append(last)
                    last = back[last.source]
                return way[::-1]
            waiting.append(there)
    return None


# --- Replaying


@contextmanager
def following[L: Lockstep](lockstep: L, graph: Graph, run: Run) -> Iterator[L]:
    """Close `lockstep` after the block. Whatever the library raises in it becomes a Mismatch that has the run."""
    with closing(lockstep):
        try:
            yield lockstep
        except StoreUnreachableError:
            raise
        except Exception as error:  # noqa: BLE001  (the model raises nothing)
            mismatch = error
            if not isinstance(mismatch, Mismatch):
                mismatch = Mismatch(lockstep.steps + 1, run[lockstep.steps].action, [raised(error)], ())
            states = map(graph.unpack, (graph.initial, *(edge.target for edge in run)))
            mismatch.run = Trace(tuple(states), tuple(edge.action for edge in run))
            raise mismatch from None


def replay_cover(
    system: Hardened,
    target: Target,
    graph: Graph,
    runs: Sequence[Run],
    on_run: Callable[[int], None] | None = None,
    wanted: Wanted | None = None,
) -> Coverage:
    """Replay runs of the model on the library, and count the transitions of the state graph that they cover.

    Ctrl-C ends the replay; the result then covers the runs that were completed.

    Args:
        system: The model.
        target: The store.
        graph: The graph that the runs were made from.
        runs: The runs to replay.
        on_run: Called with the number of each run when it is done.
        wanted: Count only these transitions; None counts all.

    Raises:
        Mismatch: Model and implementation differ.
    """
    started = perf_counter()
    taken: dict[int, Edge] = {}
    done = steps = 0
    times = array("d")
    interrupted = False
    try:
        for number, run in enumerate(runs):
            with following(Lockstep(system, target), graph, run) as lockstep:
                before = graph.unpack(graph.initial)
                for edge in run:
                    after = graph.unpack(edge.target)
                    began = perf_counter()
                    lockstep.step(before, edge.action, after)
                    times.append(perf_counter() - began)
                    before = after
            steps += lockstep.steps
            taken.update((id(edge), edge) for edge in run)  # every edge is one object of the graph
            done += 1
            if on_run is not None:
                on_run(number)
    except KeyboardInterrupt:
        interrupted = True
    there = Counter(edge.action.name for edge in graph.all_edges() if wanted is None or wanted(edge))
    by_action = Counter(edge.action.name for edge in taken.values() if wanted is None or wanted(edge))
    return Coverage(
        by_action, there, done, steps, perf_counter() - started, median(times) if times else 0.0, interrupted
    )


def sample(runs: Sequence[Run], share: float, seed: int = 0) -> list[Run]:
    """Return a random `share` (0 to 1) of the runs, at least one. The same seed gives the same sample."""
    if not runs:
        return []
    chosen = random.Random(seed).sample(range(len(runs)), max(1, round(share * len(runs))))
    return [runs[index] for index in sorted(chosen)]
