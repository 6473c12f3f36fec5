"""Draws the training machine from its transition function, for `draw.py`.

The phases and their words come from `Phase`, and the events of each phase from `STEPS`. Where an event leads is found
by calling `transition` on random states. Many steps leave the choice of the phase to `_due`, which is drawn as a node.
"""

import random
import types
from collections.abc import Callable, Iterator
from enum import Enum
from functools import cache
from html import escape
from itertools import pairwise
from typing import Any, NamedTuple, get_args, get_origin, get_type_hints
from unittest import mock

from coxless.training.machine import rendezvous, steps
from coxless.training.machine.state import Kind, Met, Phase, Plan, State

DUE, ANY, VOTE = "DUE", "any phase", Phase.VOTE.name
UPDATE = ("BEGIN", "COMPUTE", "REDUCE", VOTE, "APPLY", "APPLIED", "SETTLED", DUE, "BEGIN")
"""The cycle of an update without a fault. It is drawn in bold."""
USERS = ("SCRIPT", "COMPUTE", "SETTLED")
STATES = 1500

INK, GREY, BOLD = "#1f2933", "#7b8794", "#1d4ed8"
RAILS = ("#b45309", "#047857", "#be185d", "#6d28d9", "#0e7490")
WIDTH, BAR, LEFT, RIGHT, FIRST_RAIL, TOP, HEIGHT, PITCH = 880, 62, 200, 540, 614, 16, 50, 70


class Edge(NamedTuple):
    """A transition. One that leaves the node DUE has no event."""

    source: str
    event: str
    target: str


@cache
def _maker(kind: Any) -> Callable[[random.Random], Any]:
    """Makes random values of a type. Small domains let the fields of a state agree often."""
    values: list[Any]
    if get_origin(kind) is types.UnionType:
        makers = [_maker(each) for each in get_args(kind)]
        return lambda rng: rng.choice(makers)(rng)
    if hasattr(kind, "_fields"):
        makers = [_maker(each) for each in get_type_hints(kind).values()]
        return lambda rng: kind(*(make(rng) for make in makers))
    if get_origin(kind) is frozenset:
        values = [frozenset(each) for each in ((), (0,), (1,), (0, 1))]
    else:
        values = list(kind) if issubclass(kind, Enum) else {bool: [False, True], int: [0, 1], type(None): [None]}[kind]
    return lambda rng: rng.choice(values)


@cache
def edges(seed: int = 0) -> frozenset[Edge]:
    """Every transition of the function, whether or not a job can reach the state from which it is taken."""
    rng = random.Random(seed)
    pool: list[State] = [_maker(State)(rng) for _ in range(STATES)]
    found = {Edge(DUE, "", steps._due(state).name) for state in pool}
    # Some steps are only taken within a call, after its rendezvous.
    pool = [state._replace(kind=_maker(Kind)(rng), plan=state.plan or _maker(Plan)(rng)) for state in pool]
    found |= {Edge(DUE, "", steps._due(state).name) for state in pool}
    due = types.SimpleNamespace(name=DUE)

    def undecided(_: State) -> object:
        return due

    with mock.patch.object(steps, "_due", undecided):
        for phase, kind in steps.STEPS:
            moves = set()
            for each in pool * (3 if kind is Met else 1):  # a rendezvous has rare outcomes
                state = each._replace(phase=phase or each.phase)
                if kind is Met:
                    other = rng.choice(pool)._replace(rank=1 - state.rank)
                    event = Met(tuple(sorted(map(rendezvous.status, (state, other)))))
                else:
                    event = _maker(kind)(rng)
                moves.add((state.phase.name, steps.transition(state, event).phase.name))
            targets = {after for before, after in moves if phase or after != before} or {ANY}
            found |= {Edge(phase.name if phase else ANY, kind.__name__, target) for target in targets}
    return frozenset(found)


def _text(x: float, y: float, words: str, size: int = 13, anchor: str = "middle", colour: str = INK) -> str:
    return f'<text x="{x:g}" y="{y:g}" font-size="{size}" text-anchor="{anchor}" fill="{colour}">{escape(words)}</text>'


def _node(name: str, x: float, y: float, width: float, height: float) -> str:
    fill = {VOTE: "#fde68a", DUE: "#e5e7eb", ANY: "#ffffff"}.get(name, "#dcfce7" if name in USERS else "#dbeafe")
    place = f'x="{x:g}" y="{y:g}" width="{width:g}" height="{height:g}"'
    return f'<rect data-node="{name}" {place} rx="5" fill="{fill}" stroke="{GREY}"/>'


def _arrow(edge: Edge, points: list[tuple[float, float]], colour: str = INK) -> str:
    bold = (edge.source, edge.target) in pairwise(UPDATE)
    colour = BOLD if bold else colour
    (x0, y0), (x, y) = points[-2:]
    dx, dy = (x > x0) - (x < x0), (y > y0) - (y < y0)
    head = [(x, y), (x - 9 * dx - 4 * dy, y - 9 * dy - 4 * dx), (x - 9 * dx + 4 * dy, y - 9 * dy + 4 * dx)]
    line, tip = (" ".join(f"{a:g},{b:g}" for a, b in each) for each in ([*points[:-1], (x - 8 * dx, y - 8 * dy)], head))
    return (
        f'<g data-edge="{"|".join(edge)}"><polyline points="{line}" fill="none" stroke="{colour}" '
        f'stroke-width="{3 if bold else 1.2}"/><polygon points="{tip}" fill="{colour}"/></g>'
    )


def _arrows(found: frozenset[Edge], top: dict[str, int]) -> Iterator[str]:
    """Straight arrows to the two bars and to the next box. Any other event has a rail, from which its arrows branch."""
    rails: list[tuple[str, str]] = []
    labels: dict[tuple[float, float, str, str], list[str]] = {}
    for edge in sorted(found, key=lambda each: (top.get(each.source, 0), each)):
        source, event, target = edge
        y, to = top.get(source, 0), top.get(target, 0)
        colour = INK
        points: list[tuple[float, float]]
        label: tuple[float, float, str]
        if source == target:
            points = [(LEFT, y + 5), (LEFT - 18, y + 5), (LEFT - 18, y + 15), (LEFT, y + 15)]
            label = (LEFT - 22, y + 14, "end")
        elif (source, target) in ((VOTE, DUE), (DUE, VOTE)):
            level = max(top.values()) + PITCH + (14 if source == VOTE else 36)
            points = [(BAR, level), (WIDTH - BAR, level)][:: 1 if source == VOTE else -1]
            label = ((LEFT + RIGHT) / 2, level - 5, "middle")
        elif target == VOTE:
            points, label = [(LEFT, y + 44), (BAR, y + 44)], (LEFT - 6, y + 38, "end")
        elif source == VOTE:
            points, label = [(BAR, to + 36), (LEFT, to + 36)], (BAR + 6, to + 30, "start")
        elif target == DUE:
            points, label = [(RIGHT, y + 45), (WIDTH - BAR, y + 45)], (WIDTH - BAR - 10, y + 39, "end")
        elif source == DUE:
            points, label = [(WIDTH - BAR, to + 6), (RIGHT, to + 6)], (0, 0, "end")
        elif to - y == PITCH:
            x = (LEFT + RIGHT) / 2
            points, label = [(x, y + HEIGHT), (x, to)], (x + 10, to - 6, "start")
        else:
            if (source, event) not in rails:
                rails.append((source, event))
            index = rails.index((source, event))
            x, colour = FIRST_RAIL + 10 * index, RAILS[index % len(RAILS)]
            points = [(RIGHT, y + 35), (x, y + 35), (x, to + 17), (RIGHT, to + 17)]
            label = (RIGHT + 14, y + 31, "start")
            yield f'<circle cx="{x:g}" cy="{to + 17}" r="2.5" fill="{colour}"/>'
        yield _arrow(edge, points, colour)
        if event and event not in labels.setdefault((*label, colour), []):
            labels[*label, colour].append(event)
    for (x, y_text, anchor, colour), events in labels.items():
        yield _text(x, y_text, ", ".join(events), 12, anchor, colour)


def drawing() -> tuple[int, int, list[str]]:
    """Width, height and the elements of the picture."""
    words = {phase.name: phase.value for phase in Phase if phase is not Phase.VOTE} | {ANY: ""}
    top = {name: TOP + PITCH * index for index, name in enumerate(words)}
    bottom = TOP + PITCH * len(top) + 50
    parts = []
    for name, y in top.items():
        middle = (LEFT + RIGHT) / 2
        parts += [_node(name, LEFT, y, RIGHT - LEFT, HEIGHT), _text(middle, y + (21 if words[name] else 30), name, 14)]
        parts.append(_text(middle, y + 39, words[name], 12 if len(words[name]) < 56 else 10))
    for name, x, about in (
        (VOTE, 8, Phase.VOTE.value),
        (DUE, WIDTH - BAR, "not a phase; the rest of the state selects the next one"),
    ):
        middle, y = x + (BAR - 8) / 2, bottom // 2
        parts += [_node(name, x, TOP, BAR - 8, bottom - TOP), _text(middle, TOP + 24, name, 14)]
        parts.append(f'<g transform="rotate(-90 {middle:g} {y})">{_text(middle, y + 4, f"{name}: {about}", 14)}</g>')
    return WIDTH, bottom + 12, [*parts, *_arrows(edges(), top)]
