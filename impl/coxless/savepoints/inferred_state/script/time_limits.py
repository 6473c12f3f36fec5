"""Finds the time limits of which the source leaves no doubt. Only these may change saved state.

`timers` follows any name that may hold a time, which is enough for a warning. Here a name counts only if every
assignment to it agrees, and whatever is not understood counts as something else.
"""

import ast
from collections.abc import Collection, Iterable, Iterator, Mapping
from enum import Enum, auto
from typing import NamedTuple

from coxless.savepoints.inferred_state.script.bindings import Binding, Bindings, Symbol
from coxless.savepoints.inferred_state.script.timers import CLOCK_FUNCTIONS

_CASTS = ("bool", "int", "float", "round", "tensor", "as_tensor")
_ACCESSORS = ("item", "total_seconds", "to", "cuda", "any")
_STOPS_A_TRAINER = ("should_stop", "should_training_stop")
_DEPTH = 6
"""The most names and calls through which a value is followed."""


class _Kind(Enum):
    CONSTANT = auto()
    INSTANT = auto()
    DURATION = auto()
    OTHER = auto()


class _Value(NamedTuple):
    kind: _Kind
    instants: frozenset[Symbol] = frozenset()
    """The readings and deadlines from which it follows."""


_Seen = tuple[object, ...]


class TimeLimits:
    """The comparisons of a time with a limit that end a training, and the flags through which they do."""

    def __init__(self, bindings: Bindings, readings: Collection[Symbol]) -> None:
        """readings: the symbols that were seen to hold the reading of a clock."""
        self._bindings, self._readings = bindings, readings
        self._limits = {node: found for node in self._exit_conditions() if (found := self._compared_in(node))}

    def holds_instant(self, symbol: Symbol) -> bool:
        """Return whether the source assigns a reading or a deadline to a symbol."""
        return any(self._value(each.value, {}, (symbol,)).kind is _Kind.INSTANT for each in self._bindings.of(symbol))

    def is_limited(self, timer: Symbol) -> bool:
        """Return whether a timer is compared with a limit. One that a loop sets again measures something else."""
        own = [each for each in self._bindings.of(timer) if not isinstance(each.value, ast.Constant)]
        is_set_again = len(own) > 1 and any(self._bindings.is_in_loop(each.node) for each in own)
        return not is_set_again and any(timer in each for each in self._limits.values())

    def is_stop_flag(self, flag: Symbol, initial: object, timers: Collection[Symbol]) -> bool:
        """Return whether only a limit on these timers changes a flag from its initial value, and that ends the loop."""
        limits = {node for node, instants in self._limits.items() if not instants.isdisjoint(timers)}
        own = self._bindings.of(flag)
        return self._only_limits_set(own, initial, limits, (flag,)) and flag in self._exit_flags()

    # --- Times

    def _compared_in(self, node: ast.AST) -> frozenset[Symbol]:
        if not (isinstance(node, ast.Compare) and _is_ordering(node)):
            return frozenset()
        sides = [self._value(each, {}, ()) for each in (node.left, *node.comparators)]
        kinds = [each.kind for each in sides]
        is_limit = kinds.count(_Kind.DURATION) == 1 or kinds.count(_Kind.INSTANT) == 2
        if not is_limit:
            return frozenset()
        return frozenset[Symbol]().union(*(each.instants for each in sides))

    def _value(self, node: ast.AST | None, arguments: Mapping[Symbol | None, _Value], seen: _Seen) -> _Value:
        """arguments: of the call whose result is being followed."""
        if node is None or len(seen) > _DEPTH:
            return _Value(_Kind.OTHER)
        match node := _uncast(node):
            case ast.Constant() | ast.Attribute(_, "inf"):
                return _Value(_Kind.CONSTANT)
            case ast.Call(ast.Name(name) | ast.Attribute(_, name)) if name in CLOCK_FUNCTIONS:
                return _Value(_Kind.INSTANT)
            case ast.BinOp(left, operator, right):
                return _computed(self._value(left, arguments, seen), operator, self._value(right, arguments, seen))
            case ast.BoolOp() | ast.IfExp():
                return _agreed(self._value(each, arguments, seen) for each in _alternatives(node))
        return self._named_value(node, arguments, seen)

    def _named_value(self, node: ast.AST, arguments: Mapping[Symbol | None, _Value], seen: _Seen) -> _Value:
        if results := self._bindings.results(node):
            given = {key: self._value(each, arguments, seen) for key, each in self._bindings.arguments(node).items()}
            return _agreed(self._value(each.value, given, (*seen, node)) for each in results)
        if (symbol := self._bindings.symbol(node)) is None:
            return _Value(_Kind.OTHER)
        if symbol in seen:  # as in `first = first or time()`
            return _Value(_Kind.CONSTANT)
        own = self._bindings.of(symbol)
        value = arguments.get(symbol) or _agreed(self._value(each.value, arguments, (*seen, symbol)) for each in own)
        if value.kind is _Kind.INSTANT or (symbol in self._readings and len(own) <= 1):
            return _Value(_Kind.INSTANT, value.instants | {symbol})
        return value

    # --- What sets a flag

    def _only_limits_set(self, own: list[Binding], initial: object, limits: set[ast.AST], seen: _Seen) -> bool:
        changes = [each for each in own if not _is_literal(each.value, initial)]
        return bool(changes) and all(self._need_limit(self._conditions(each), limits, seen) for each in changes)

    def _conditions(self, binding: Binding) -> list[ast.AST]:
        """Return all that has to be true for an assignment to set its flag."""
        if binding.value is None:
            return []
        around = [binding.node, *self._bindings.around(binding.node)]
        branches = (each for each in around if isinstance(each, ast.If) and not set(around).isdisjoint(each.body))
        return [binding.value, *(each.test for each in branches)]

    def _need_limit(self, conditions: Iterable[ast.AST], limits: set[ast.AST], seen: _Seen) -> bool:
        """Return whether one of these is a limit, and the others only say when to look at the clock."""
        found = {each: self._needs_limit(each, limits, seen) for each in conditions}
        return any(found.values()) and all(is_limit or self._is_gate(each, seen) for each, is_limit in found.items())

    def _needs_limit(self, node: ast.AST, limits: set[ast.AST], seen: _Seen) -> bool:
        match node := _uncast(node):
            case _ if node in limits or len(seen) > _DEPTH:
                return node in limits
            case ast.BoolOp(ast.And(), values):
                return self._need_limit(values, limits, seen)
            case ast.BoolOp(ast.Or(), values):
                return all(self._needs_limit(each, limits, seen) for each in values)
            case ast.Compare(flag, [ast.Gt() | ast.Eq()], [ast.Constant(0 | 1)]):
                return self._needs_limit(flag, limits, seen)
        symbol = self._bindings.symbol(node)
        return symbol in seen or self._only_limits_set(self._sources(node), None, limits, (*seen, symbol or node))

    def _is_gate(self, node: ast.AST, seen: _Seen) -> bool:
        """Return whether a condition says nothing of the training's results, as `rank == 0` and `step % 10 == 0`."""
        match node:
            case ast.BinOp(op=ast.Mod()) | ast.JoinedStr():
                return True
            case ast.Compare(left, _, [right]) if _is_ordering(node):
                return _is_literal(right, 0) and self._is_gate(left, seen)
        if (symbol := self._bindings.symbol(node)) is not None and symbol not in seen:
            own = [each for each in self._bindings.of(symbol) if not isinstance(each.node, ast.Call)]
            return len(own) <= 1 and not any(self._bindings.is_in_loop(each.node) for each in own)
        return all(self._is_gate(each, seen) for each in ast.iter_child_nodes(node))

    def _sources(self, node: ast.AST) -> list[Binding]:
        symbol = self._bindings.symbol(node)
        return self._bindings.results(node) or (self._bindings.of(symbol) if symbol else [])

    # --- What ends the training

    def _exit_conditions(self) -> set[ast.AST]:
        """Return the expressions on which the end of a loop or of the process depends."""
        waiting: list[ast.AST] = [node.test for node in self._bindings.nodes if isinstance(node, ast.While)]
        for node in filter(self._leaves, self._bindings.nodes):
            waiting += [each.test for each in self._bindings.around(node) if isinstance(each, ast.If)]
            if isinstance(node, ast.Assign | ast.AugAssign):
                waiting.append(node.value)
        found: set[ast.AST] = set()
        while waiting:
            if (node := waiting.pop()) not in found:
                found.add(node)
                waiting += ast.iter_child_nodes(node)
                waiting += [one for each in self._sources(node) for one in self._conditions(each)]
        return found

    def _exit_flags(self) -> set[Symbol | None]:
        """Return the flags that alone end a loop or the process, or that are set on the way out."""
        found: set[Symbol | None] = set()
        followed: set[ast.AST] = set()
        for node in self._bindings.nodes:
            match node:
                case ast.If(test, body) if any(map(self._leaves, body)):
                    found.update(self._deciding(test, followed))
                    targets = (one for each in body if isinstance(each, ast.Assign) for one in each.targets)
                    found.update(map(self._bindings.symbol, targets))
                case ast.While(test):
                    for each in test.values if isinstance(test, ast.BoolOp) else [test]:
                        found.update(self._deciding(each, followed))
                case ast.Assign(value=value) | ast.AugAssign(value=value) if self._leaves(node):
                    found.update(self._deciding(value, followed))
        return found

    def _leaves(self, statement: ast.AST) -> bool:
        match statement:
            case ast.Return():
                return self._bindings.is_in_loop(statement)
            case ast.Expr(call):
                function = self._bindings.callee(call)
                return _is_exit(statement) or (function is not None and _is_exit(function.body[-1]))
            case ast.Assign([ast.Attribute(_, name)]) | ast.AugAssign(ast.Attribute(_, name)):
                return name in _STOPS_A_TRAINER
        return isinstance(statement, ast.Break | ast.Raise)

    def _deciding(self, test: ast.AST, followed: set[ast.AST]) -> Iterator[Symbol | None]:
        """Yield the symbols of which each is enough to decide a condition."""
        if test in followed:
            return
        followed.add(test)
        parts: list[ast.AST]
        match test := _uncast(test):
            case ast.BoolOp(ast.Or(), values):
                parts = [*values]
            case ast.BoolOp(ast.And(), values):
                parts = self._sole_cause(values)
            case ast.UnaryOp(ast.Not(), part) | ast.Compare(part, _, [ast.Constant()]):
                parts = [part]
            case _:
                yield self._bindings.symbol(test)
                parts = [one for each in self._sources(test) for one in self._sole_cause(self._conditions(each))]
        for each in parts:
            yield from self._deciding(each, followed)

    def _sole_cause(self, conditions: Collection[ast.AST]) -> list[ast.AST]:
        causes = [each for each in conditions if len(conditions) == 1 or not self._is_gate(each, ())]
        return causes if len(causes) == 1 else []


def _is_exit(statement: ast.AST) -> bool:
    match statement:
        case ast.Expr(ast.Call(ast.Name(name) | ast.Attribute(_, name))):
            return name in ("exit", "_exit", "kill", "terminate")
    return isinstance(statement, ast.Raise)


def _uncast(node: ast.AST) -> ast.AST:
    """Return the expression within conversions, such as `late` in `torch.tensor([int(late)]).item()`."""
    match node:
        case ast.Call(ast.Name(name) | ast.Attribute(_, name), [inner, *_]) if name in _CASTS:
            return _uncast(inner)
        case ast.Call(ast.Attribute(inner, name)) if name in _ACCESSORS:
            return _uncast(inner)
        case ast.List([inner]) | ast.NamedExpr(_, inner) | ast.Attribute(ast.BinOp() as inner, "seconds" | "days"):
            return _uncast(inner)
        case ast.IfExp(inner, ast.Constant(1), ast.Constant(0)):
            return _uncast(inner)
    return node


def _alternatives(node: ast.BoolOp | ast.IfExp) -> list[ast.expr]:
    if isinstance(node, ast.IfExp):
        return [node.body, node.orelse]
    return node.values if isinstance(node.op, ast.Or) else node.values[-1:]


def _is_ordering(node: ast.Compare) -> bool:
    return isinstance(node.ops[0], ast.Lt | ast.LtE | ast.Gt | ast.GtE)


def _is_literal(node: ast.AST | None, value: object) -> bool:
    """Return whether the source spells out this value. All false values count as one."""
    match node and _uncast(node):
        case ast.Constant(literal):
            return (literal or None) == (value or None)
        case ast.Call(ast.Attribute(_, "zeros")):
            return not value
    return False


def _agreed(values: Iterable[_Value]) -> _Value:
    """Return what alternatives have in common. A constant, such as an initial None, agrees with any."""
    found = _Value(_Kind.CONSTANT)
    for each in values:
        if each.kind is not _Kind.CONSTANT:
            if each.kind is _Kind.OTHER or found.kind not in (_Kind.CONSTANT, each.kind):
                return _Value(_Kind.OTHER)
            found = _Value(each.kind, found.instants | each.instants)
    return found


def _computed(left: _Value, operator: ast.operator, right: _Value) -> _Value:
    kinds, instants = (left.kind, right.kind), left.instants | right.instants
    match operator:
        case ast.Sub() if right.kind is _Kind.INSTANT:
            return _Value(_Kind.DURATION, instants)
        case ast.Add() | ast.Sub() if _Kind.INSTANT in kinds:
            return _Value(_Kind.INSTANT, instants)
        case ast.Add() | ast.Sub() | ast.Mult() if _Kind.DURATION in kinds:
            return _Value(_Kind.DURATION, instants)
        case ast.Div() | ast.FloorDiv() if left.kind is _Kind.DURATION:
            return left
    return _Value(_Kind.OTHER)
