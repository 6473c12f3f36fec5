"""Which variables the rest of a function can read, and what a loop does with them."""

import functools
from collections.abc import Iterator
from dataclasses import dataclass
from types import CodeType

from coxless.savepoints.inferred_state.script.flow import Flow, flow_of, globals_read, is_module, variables_of


@dataclass(frozen=True)
class Place:
    """An instruction at which a frame waits for an iterator, or for a function."""

    resumable: bool
    """It is the head of a `for` statement, or lies in a `while` statement."""
    live: frozenset[str]
    """Locals and cells whose present value may be read."""
    live_after: frozenset[str]
    """Those that may be read once the loop has run out."""
    unlikely: frozenset[str]
    """Those read only if a context manager swallows an exception: whatever is assigned under `autocast()`."""
    deleted: frozenset[str]
    """Those that only have to be bound, for a `del`."""
    made_anew: frozenset[str]
    """Locals and cells that the next iteration assigns before anything can read them."""
    assigned: frozenset[str]
    """Locals and cells that the loop around it assigns."""
    assigned_globals: frozenset[str]
    loaded: frozenset[str]
    """Locals, cells and globals that the loop reads."""
    calls_next: bool
    """It takes an item from an iterator."""


@functools.lru_cache(maxsize=1024)
def place_of(code: CodeType, offset: int) -> Place:
    """Analyses the place of a frame whose `f_lasti` is `offset`."""
    flow = flow_of(code)
    index = flow.index(offset)
    here = flow.nodes[index]
    body = flow.loop_around(index)
    loop = [flow.nodes[each] for each in body]
    swallows = "suppress" in code.co_names + code.co_varnames + code.co_freevars
    before, captured = _live(flow, swallowing=swallows, deleting=False), _captured(code, flow, index)
    live = before[index] | captured
    possible = _live(flow, swallowing=True, deleting=False)[index]
    own = frozenset(variables_of(code)).difference(code.co_freevars)
    if "locals" in code.co_names or (is_module(code) and "globals" in code.co_names):
        possible = own
    accesses = {access for node in loop for access in node.accesses}
    return Place(
        resumable=not here.in_comprehension and (here.opname == "FOR_ITER" or (bool(body) and not flow.is_for(body))),
        live=live,
        live_after=captured.union(*(before[each] for each in here.successors if each not in body)),
        unlikely=possible - live,
        deleted=_live(flow, swallowing=swallows, deleting=True)[index] - live,
        made_anew=own - captured - before[min(index + 1, len(before) - 1)],
        assigned=frozenset(name for verb, name in accesses if verb == "store"),
        assigned_globals=frozenset(str(node.argument) for node in loop if node.opname == "STORE_GLOBAL"),
        loaded=frozenset(name for verb, name in accesses if verb == "load")
        | {str(node.argument) for node in loop if node.opname == "LOAD_GLOBAL"},
        calls_next=here.opname == "FOR_ITER" or flow.subject(index) == "next",
    )


@functools.lru_cache(maxsize=1024)
def targets_at(code: CodeType, offset: int, *, inlined: bool = True) -> tuple[str, ...]:
    """The variables that the `for` statements and comprehensions around an instruction assign."""
    flow, names = flow_of(code), []
    for head in flow.fors_around(flow.index(offset)):
        for node in flow.nodes[head + 1 :]:
            if not node.opname.startswith(("STORE_", "UNPACK_", "EXTENDED_ARG")):
                break
            names += [name for verb, name in node.accesses + node.inlined_accesses * inlined if verb == "store"]
    return tuple(names)


@functools.lru_cache(maxsize=4096)
def names_in(code: CodeType) -> tuple[str, ...]:
    """The globals and attributes that a function and those within it name."""
    inner = [name for each in code.co_consts if isinstance(each, CodeType) for name in names_in(each)]
    return tuple(dict.fromkeys([*code.co_names, *inner]))


@functools.lru_cache(maxsize=4096)
def strings_in(code: CodeType) -> frozenset[str]:
    """The string constants of a function and those within it, with the keywords of its calls."""
    constants = [one for each in code.co_consts for one in (each if isinstance(each, tuple) else [each])]
    inner = [strings_in(each) for each in constants if isinstance(each, CodeType)]
    return frozenset(each for each in constants if isinstance(each, str)).union(*inner)


def attribute_chains(code: CodeType, owner: str | None = None) -> Iterator[tuple[str, ...]]:
    """What a method names from `self` on: ("a", "b") for `self.a.b`, with a last "" if it assigns that."""
    owner, nodes = owner or next(iter(code.co_varnames), ""), flow_of(code).nodes
    for index, node in enumerate(nodes):
        if isinstance(node.argument, CodeType) and owner in node.argument.co_freevars:
            yield from attribute_chains(node.argument, owner)
        if node.accesses[-1:] != (("load", owner),):
            continue
        chain: tuple[str, ...] = ()
        for each in nodes[index + 1 :]:
            if each.opname == "LOAD_ATTR":
                chain += (str(each.argument),)
            elif each.opname != "EXTENDED_ARG":
                chain += (str(each.argument), "") if each.opname == "STORE_ATTR" else ()
                break
        if chain:
            yield chain


@functools.lru_cache(maxsize=256)
def _live(flow: Flow, *, swallowing: bool, deleting: bool) -> list[frozenset[str]]:
    """For each instruction, the variables that are live before it: the least solution, found by iteration."""
    live: list[frozenset[str]] = [frozenset()] * len(flow.nodes)
    changed = True
    while changed:
        changed = False
        for index in reversed(range(len(flow.nodes))):
            node = flow.nodes[index]
            names = frozenset[str]().union(*(live[each] for each in node.successors))
            if swallowing and node.swallowed is not None:
                names |= live[node.swallowed]
            for verb, name in reversed(node.accesses):
                names = names | {name} if verb == "load" or (deleting and verb == "delete") else names - {name}
            if names != live[index]:
                live[index], changed = names, True
    return live


def _captured(code: CodeType, flow: Flow, index: int) -> frozenset[str]:
    """Cells that other code can read at any time.

    A closure that the loop makes anew, such as that for LBFGS, counts as a read where it is made. So the batch in it
    is not live.
    """
    names = set(code.co_freevars)
    for each in flow.leading_to(index) - flow.loop_around(index):
        made = flow.nodes[each].argument
        if isinstance(made, CodeType) and made.co_name != "<genexpr>":
            names.update(globals_read(made).intersection(variables_of(code)) if is_module(code) else made.co_freevars)
    return frozenset(names)
