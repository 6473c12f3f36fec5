"""Finds the readings of a clock that a script keeps, such as `began = time.time()`, and tells limits among them."""

import ast
import linecache
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from types import FunctionType
from typing import NamedTuple

from coxless.savepoints._internal.clocks import MONOTONIC, WALL
from coxless.savepoints._internal.introspection.libraries import is_script, script_frames
from coxless.savepoints.inferred_state.variables.baseline import Baseline

CLOCK_FUNCTIONS = dict.fromkeys(("time", "time_ns", "now"), WALL) | dict.fromkeys(
    ("monotonic", "monotonic_ns", "perf_counter", "perf_counter_ns", "default_timer"), MONOTONIC
)
_EMPTY = ("empty", "empty_like", "empty_strided", "new_empty")


class Assigned(NamedTuple):
    """What the source assigns to a name."""

    clock: str
    is_deadline: bool


def sources(baseline: Baseline, owners: Iterable[int] = ()) -> list[str]:
    """Return the text of the script's files that a loop reaches, and of the classes of these watched objects."""
    reached = [each.__globals__ for each in baseline.objects.values() if type(each) is FunctionType]
    distinct = {id(each): each for each in (*reached, *(one.f_globals for one in script_frames()))}
    namespaces = [each for each in distinct.values() if is_script(each, "__main__")]
    classes = [cls for each in owners for cls in type(baseline.watched[each].value).__mro__]
    namespaces += [getattr(sys.modules.get(each.__module__), "__dict__", {}) for each in classes]
    return sorted("".join(linecache.getlines(file)) for file in {str(each.get("__file__")) for each in namespaces})


def parsed(texts: Iterable[str]) -> list[ast.AST]:
    """Parse source files, and leave out one that is being edited."""
    trees: list[ast.AST] = []
    for text in texts:
        with suppress(SyntaxError, ValueError):
            trees.append(ast.parse(text))
    return trees


def assigned_clocks(trees: Iterable[ast.AST]) -> dict[str, Assigned]:
    """Return the names to which the code assigns the reading of a clock, or a time after one."""
    found: dict[str, Assigned] = {}
    assignments = [pair for tree in trees for node in ast.walk(tree) for pair in _assignments(node)]
    for target, value in assignments * 2:  # a deadline may stand before the reading from which it follows
        if clock := _clock_in(value, found):
            found |= dict.fromkeys(_names(target), clock)
    return found


def _assignments(node: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    match node:
        case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)):
            yield from zip(targets, values, strict=False)
        case ast.Assign(targets, value):
            yield from ((each, value) for each in targets)
        case ast.AnnAssign() | ast.NamedExpr() if node.value is not None:
            yield node.target, node.value


def _clock_in(value: ast.AST, known: Mapping[str, Assigned]) -> Assigned | None:
    match value:
        case ast.Call(ast.Name(name) | ast.Attribute(_, name)) if name in CLOCK_FUNCTIONS:
            return Assigned(CLOCK_FUNCTIONS[name], is_deadline=False)
        case ast.Name(name) | ast.Attribute(_, name):
            return known.get(name)
        case ast.BinOp(left, ast.Add(), right) if found := _clock_in(left, known) or _clock_in(right, known):
            return found._replace(is_deadline=True)
        case ast.BoolOp(_, [*_, last]):
            return _clock_in(last, known)
        case ast.IfExp(_, one, other):
            return _clock_in(one, known) or _clock_in(other, known)
    return None


def from_clocks(trees: Sequence[ast.AST]) -> set[str]:
    """Return the names to which the code assigns what it computes from a clock, such as a duration or an ETA."""
    found = set(CLOCK_FUNCTIONS)
    assignments = [pair for tree in trees for node in ast.walk(tree) for pair in _assignments(node)]
    for target, value in assignments * 2:
        if isinstance(target, ast.Name | ast.Attribute) and _names(value) & found:
            found |= _names(target)
    return found


def summed_durations(trees: Sequence[ast.AST]) -> set[str]:
    """Return the names to which the code adds differences of a clock, as in `spent += time.time() - began`."""
    nodes, clocks = [node for tree in trees for node in ast.walk(tree)], assigned_clocks(trees)

    def is_duration(value: ast.AST) -> bool:
        differences = (each for each in ast.walk(value) if isinstance(each, ast.BinOp) and isinstance(each.op, ast.Sub))
        return any(_clock_in(each.left, clocks) for each in differences)

    durations = {
        name for node in nodes for to, value in _assignments(node) if is_duration(value) for name in _names(to)
    }
    sums = (node for node in nodes if isinstance(node, ast.AugAssign))
    return set().union(
        *(_names(each.target) for each in sums if is_duration(each.value) or _names(each.value) & durations)
    )


def uninitialized(trees: Iterable[ast.AST]) -> set[str]:
    """Return the names to which the code assigns memory of `empty` or a function like it."""

    def allocates(value: ast.AST) -> bool:
        calls = (each.func for each in ast.walk(value) if isinstance(each, ast.Call))
        return any(getattr(each, "attr", None) in _EMPTY or getattr(each, "id", None) in _EMPTY for each in calls)

    assignments = (pair for tree in trees for node in ast.walk(tree) for pair in _assignments(node))
    return {name for to, value in assignments if allocates(value) for name in _names(to)}


def is_compared(names: Iterable[str], trees: Iterable[ast.AST]) -> bool:
    """Return whether the code compares a value that follows from these names with one that does not: a limit."""
    return bool(_limits(names, [node for tree in trees for node in ast.walk(tree)]))


def flags_of(names: Iterable[str], trees: Iterable[ast.AST]) -> set[str]:
    """Return the names that record whether a limit on these timers is reached, as in `if late: stop = True`."""
    nodes = [node for tree in trees for node in ast.walk(tree)]
    limits, flags = set(map(id, _limits(names, nodes))), set[str]()
    returns = [(node.name, each) for node in nodes if isinstance(node, ast.FunctionDef) for each in ast.walk(node)]

    def depends(value: ast.AST) -> bool:
        return not limits.isdisjoint(map(id, ast.walk(value))) or bool(_names(value) & flags)

    flags |= {name for name, each in returns if isinstance(each, ast.Return) and depends(each)}
    for node in nodes * 2:
        if isinstance(node, ast.If) and depends(node.test):
            flags.update(*map(_set_to_constant, node.body))
        pairs = [(node.target, node.value)] if isinstance(node, ast.AugAssign) else _assignments(node)
        flags.update(*(_names(target) for target, value in pairs if depends(value)))
    return flags


def _set_to_constant(statement: ast.AST) -> set[str]:
    match statement:
        case ast.Expr(ast.Call(ast.Attribute(tensor, "fill_"), [ast.Constant()])):
            return _names(tensor)
    return set().union(
        *(_names(target) for target, value in _assignments(statement) if isinstance(value, ast.Constant))
    )


def exit_conditions(trees: Iterable[ast.AST]) -> set[str]:
    """Return the names that the conditions of `break` statements read."""
    branches = (node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.If))
    return set().union(*(_names(each.test) for each in branches if isinstance(each.body[-1], ast.Break)))


def _limits(names: Iterable[str], nodes: list[ast.AST]) -> list[ast.Compare]:
    derived, count, flows = set(names), 0, list(_flows(nodes))
    while count < len(derived):
        count = len(derived)
        derived.update(*(targets for read, targets in flows if read & derived))
    asserted = {id(each) for node in nodes if isinstance(node, ast.Assert) for each in ast.walk(node)}
    return [
        node
        for node in nodes
        if isinstance(node, ast.Compare) and isinstance(node.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE)
        if id(node) not in asserted
        and len({bool(_names(side) & derived) for side in (node.left, *node.comparators)}) == 2
    ]


def _flows(nodes: list[ast.AST]) -> Iterator[tuple[set[str], set[str]]]:
    """For each assignment, entry, return and argument: the names that it reads, and those that get its value."""
    functions = {node.name: node for node in nodes if isinstance(node, ast.FunctionDef)}
    for node in nodes:
        yield from ((_names(value), _names(target)) for target, value in _assignments(node))
        match node:
            case ast.AugAssign():
                yield _names(node.value), _names(node.target)
            case ast.Dict(keys, values):
                entries = zip(keys, values, strict=True)
                yield from ((_names(each), {str(key.value)}) for key, each in entries if isinstance(key, ast.Constant))
            case ast.Call(ast.Name("dict"), _, keywords):
                yield from ((_names(each.value), {each.arg}) for each in keywords if each.arg)
            case ast.FunctionDef(name):
                yield set().union(*(_names(each) for each in ast.walk(node) if isinstance(each, ast.Return))), {name}
            case ast.Call(ast.Name(name) | ast.Attribute(_, name), values, keywords) if name in functions:
                parameters = [{each.arg} for each in functions[name].args.args if each.arg not in ("self", "cls")]
                yield from zip(map(_names, values), parameters, strict=False)
                yield from ((_names(each.value), {each.arg}) for each in keywords if each.arg)


def _names(node: ast.AST) -> set[str]:
    """The variables, attributes and keys in an expression. `self.began` is just "began"."""
    match node:
        case ast.Call(ast.Attribute(owner, name)):  # as in `elapsed.total_seconds()`
            return _names(owner).union({name}, *map(_names, [*node.args, *node.keywords]))
        case ast.Attribute(owner, "seconds" | "days"):
            return _names(owner)
        case ast.Name(name) | ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
            return {name}
    return set().union(*map(_names, ast.iter_child_nodes(node)))
