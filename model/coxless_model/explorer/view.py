"""What the page shows of a state: what can happen next, the store, each process, and the properties."""

import re
from collections.abc import Iterator, Mapping
from typing import Any

from coxless_model.checker.search import DEADLOCK
from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, State, System, successors
from coxless_model.checker.ways import targets as breakable
from coxless_model.explorer.meanings import meaning
from coxless_model.explorer.tree import Tree
from coxless_model.narration.faults import situation
from coxless_model.narration.knowledge import known
from coxless_model.narration.properties import GOALS, INVARIANTS
from coxless_model.narration.protocol import step
from coxless_model.narration.words import held, key, ranks, sentence, value
from coxless_model.spec.store import key_text
from coxless_model.spec.values import Record

FIELDS: Mapping[str, str] = {
    "at": "next step",
    "me": "is",
    "members": "list",
    "member": "takes part",
    "flag": "vote",
    "holds": "has the model",
    "full": "all have arrived",
    "pending": "newer record",
    "signatures": "has read",
    "unheard": "asks about",
    "beating": "somebody beats",
    "wrote": "lists that it wrote",
    "queue": "has to delete",
    "join_timeout": "join timeout has passed",
}
"""Where the name of a field does not say what it means."""
HIDDEN = ("conn", "mode", "kept")
BEATS: Mapping[str, str] = {
    "alive": "beats",
    "fading": "fresh, though the process is dead",
    "dead": "reported dead",
    "left": "has left",
    "never": "missing",
    "beating": "fresh",
    "stale": "old",
}

Json = dict[str, Any]


def view(tree: Tree, number: int) -> Json:
    """Everything that the page shows of a node. Raises IndexError if there is no such node."""
    node = tree.node(number)
    state, system = node.state, tree.system
    before = state if node.parent < 0 else tree.node(node.parent).state
    path = tree.path(number)
    return {
        "system": system.name,
        "node": number,
        "parent": node.parent,
        "onwards": tree.onwards(number),
        "steps": [{"node": each, "text": _taken(tree, each)} for each in path],
        "others": [_branch(tree, path, end) for end in tree.ends() if end not in path],
        "actions": [_option(tree, number, *each) for each in enumerate(successors(system, state))],
        "budgets": _budgets(tree, state),
        "store": _compared(dict(_store(before)), dict(_store(state)), "deleted"),
        "processes": _processes(before, state),
        "properties": [
            _named(each, INVARIANTS) | {"wrong": sentence(each.check(state) or "")} for each in system.invariants
        ],
        "goals": [_named(each, GOALS) | {"reached": each.reached(state)} for each in system.goals],
        "targets": targets(system),
    }


def _named(what: Invariant | Goal, names: Mapping[str, str]) -> Json:
    return {"id": what.id, "name": f"{what.id} {names.get(what.id, '')}".strip(), "meaning": what.meaning}


def targets(system: System) -> dict[str, list[Json]]:
    """What a search can look for, under its headings."""
    meanings = {each.id: (each.meaning.partition(". ")[0].rstrip("."),) for each in system.invariants}
    return {
        "a violated property": [
            {"name": name, "text": ": ".join((aim(system, name), *meanings.get(name, ())))}
            for name in breakable(system)
        ],
        "a situation": [{"name": each.name, "text": situation(each.name)} for each in system.situations],
    }


def aim(system: System, target: str) -> str:
    """A target of a search, in words."""
    if target not in breakable(system):
        return target
    return "a standstill" if target == DEADLOCK else f"a violation of {target}"


def said(before: State, action: Action, after: State) -> str:
    """A step in one line: the operation, its reply, and the fault in it."""
    return step(0, before, action, after).words


def who(action: Action) -> str:
    if action.rank == ENVIRONMENT:
        return "store"
    return f"rank {action.rank}" + (" again" if "second process" in action.note else "")


def _taken(tree: Tree, number: int) -> str:
    """The step that led to a node."""
    node = tree.node(number)
    if node.action is None:
        return "the beginning"
    return f"{who(node.action)}: {said(tree.node(node.parent).state, node.action, node.state)}"


def _branch(tree: Tree, path: tuple[int, ...], end: int) -> Json:
    """Another run that was tried: where it leaves this one, and how it goes on."""
    other = tree.path(end)
    shared = sum(one == two for one, two in zip(path, other, strict=False))
    return {"node": end, "after": shared - 1, "length": len(other) - 1, "text": _taken(tree, other[shared])}


def _option(tree: Tree, at: int, number: int, option: tuple[Action, State]) -> Json:
    (action, after), system, state = option, tree.system, tree.node(at).state
    return {
        "leads": tree.known(at, action),
        "number": number,
        "who": who(action),
        "name": action.name,
        "text": meaning(system, action) if action.op is None else said(state, action, after),
        "fault": system.fair(action) is None,
    }


def _budgets(tree: Tree, state: State) -> list[Json]:
    """What is left of each fault that can happen in this model."""
    first = tree.node(0).state.shared.budgets._asdict()
    left = state.shared.budgets._asdict()
    return [{"name": name.replace("_", " "), "left": left[name], "of": of} for name, of in first.items() if of]


def _store(state: State) -> Iterator[tuple[str, tuple[str, str]]]:
    """For each key its value, and its full name."""
    for where, what in state.shared.store.entries:
        yield key(where), (held(where, what), key_text(where))
    for place, beat in enumerate(state.shared.pulse):
        whose, status = (place, beat) if isinstance(beat, str) else beat
        yield f"heartbeat of {ranks([whose])}", (BEATS[status], "")


def _compared(old: Mapping[str, tuple[str, str]], new: Mapping[str, tuple[str, str]], gone: str) -> list[Json]:
    """The rows of a table, with what the last step changed. `gone` stands where there is nothing any more."""
    rows = []
    for name in sorted({*old, *new}, key=_by_number):
        text, title = new.get(name, (gone, ""))
        rows.append({"name": name, "value": text, "title": title, "changed": old.get(name) != new.get(name)})
    return rows


def _by_number(name: str) -> str:
    """What to sort by, so that 2 comes before 10."""
    return re.sub("[0-9]+", lambda digits: digits[0].zfill(9), name)


def _processes(before: State, after: State) -> list[Json]:
    found = []
    for rank, (then, now) in enumerate(zip(before.ranks, after.ranks, strict=True)):
        old, new = (getattr(each, "processes", (each,)) for each in (then, now))
        for place, process in enumerate(new):
            was = dict(_fields(old[place])) if place < len(old) else {}
            found.append(
                {
                    "name": f"rank {rank}" + (" again" if place else ""),
                    "knows": "; ".join(known(process)),
                    "rows": _compared(was, dict(_fields(process)), "not any more"),
                }
            )
        if not new:
            found.append({"name": f"rank {rank}", "knows": "is down", "rows": []})
    return found


def _fields(process: Any) -> Iterator[tuple[str, tuple[str, str]]]:
    """The fields of a process that say something."""
    defaults = process._field_defaults
    for name, what in process._asdict().items():
        if name in HIDDEN or (name in defaults and what == defaults[name] and name != "flag"):
            continue
        yield FIELDS.get(name, name), (_text(name, what), "")


def _text(name: str, what: Any) -> str:
    if isinstance(what, bool):
        return "yes" if what else "no"
    if name == "flag":
        return {"o": "ok", "f": "failed", "j": "without model", "": "none yet"}[what]
    if name == "wrote":
        return ", ".join(key(("members", epoch)) for epoch in what)
    if name == "queue":
        return ", ".join(map(key, what))
    if name == "at":
        return str(what).replace("_", " ")
    return "genesis" if isinstance(what, Record) and what.iteration == 0 else value(what)
