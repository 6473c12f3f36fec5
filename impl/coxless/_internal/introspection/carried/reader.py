"""Follows the source of a loop's body, and of the script's functions that it calls. It runs none of that code."""

import ast
import operator
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import partial
from itertools import zip_longest
from types import BuiltinMethodType, CodeType, FunctionType, MethodType
from typing import Any, NamedTuple

from torch import nn

from coxless._internal.introspection.carried.accesses import Conditions
from coxless._internal.introspection.carried.calls import ADDING, SHAPE_ONLY, Item, Items, call_method, use
from coxless._internal.introspection.carried.objects import MISSING, PLAIN, Kind, attribute_of, is_script
from coxless._internal.introspection.carried.places import Inline, Known, Places, Scope, Slot
from coxless._internal.introspection.carried.source import (
    COMPREHENSIONS,
    FUNCTIONS,
    Function,
    Statement,
    local_names,
    names_in,
    positional,
    spans,
    tree_of,
    within,
)
from coxless._internal.pytorch.private import MODULE_HOOKS

_MOST_NODES = 30_000
"""After so many expressions, further functions are only watched, and not read."""
_MOST_CALLS, _MOST_ITEMS = 8, 8
_COMPARISONS: dict[type, Callable[[Any, Any], Any]] = {
    ast.Eq: operator.eq,
    ast.NotEq: operator.ne,
    ast.Lt: operator.lt,
    ast.LtE: operator.le,
    ast.Gt: operator.gt,
    ast.GtE: operator.ge,
    ast.Is: operator.is_,
    ast.IsNot: operator.is_not,
}
_SAME_ITEMS = ("list", "tuple", "reversed", "sorted", "iter", "tqdm")


class Method(NamedTuple):
    """A method, and the object that it was taken from."""

    owner: Known
    name: str
    function: object


class Reader:
    """Tells `places` what one pass does. A branch is left out if the values at the loop's start rule it out."""

    def __init__(self, places: Places, scope: Scope) -> None:
        self._places, self._accesses, self._scope = places, places.accesses, scope
        self._nodes = 0
        self._calls: list[object] = []
        self._counters: set[str] = set()
        """The variables of the inner loops around this point."""
        self._is_later_round = False

    # -- statements

    def loop(self, loop: Statement, line: int, counters: Iterable[str]) -> None:
        """Follow one pass, whose item is fetched in `line`. The loop's head counts the `counters` up."""
        for node in within(loop) if line != loop.lineno else ():
            if isinstance(node, ast.Assign) and spans(node, line):  # as in `step = next(steps)` at the body's end
                self._assign(node.targets[0], None)
        self._places.line = f"{self._scope.file}:{loop.lineno}"
        if isinstance(loop, ast.While):
            self._use(self._value(loop.test))
        else:
            for name in names_in(loop.target) & set(counters):
                if any(name in names_in(each) for each in loop.body):
                    self._places.load(self._scope.slot(name))
            self._assign(loop.target, None)
        with self._accesses.under(frozenset()):
            self._block(loop.body)

    def _block(self, statements: Sequence[ast.stmt]) -> bool:
        """Follow statements, and return whether their end can be reached."""
        for statement in statements:
            self._places.line = f"{self._scope.file}:{statement.lineno}"
            if not self._statement(statement):
                return False
        return True

    def _statement(self, node: ast.stmt) -> bool:
        match node:
            case ast.Expr(ast.Call() as call):
                self._call(call, is_used=False)
            case ast.Expr(ast.IfExp(test, first, second)):
                self._if(test, *([ast.copy_location(ast.Expr(each), node)] for each in (first, second)))
            case ast.Assign([ast.Tuple(targets)], ast.Tuple(values)) if len(targets) == len(values):
                for target, known in zip(targets, [self._value(each) for each in values], strict=True):
                    self._assign(target, known)
            case ast.Assign(targets, value):
                known = self._value(value)
                for target in targets:
                    self._assign(target, known)
            case ast.AnnAssign(target, _, ast.expr() as value):
                self._assign(target, self._value(value))
            case ast.AugAssign(target, _, value):
                self._use(self._value(value))
                known = self._value(target)
                if known is None or type(known.value) is not list:  # `+=` only appends to a list
                    self._use(known)
                if known is not None and known.kind in (Kind.ARRAY, Kind.CONTAINER) and type(known.value) is not tuple:
                    self._places.change(known)
                elif not self._is_held_in_place(target):
                    self._assign(target, None)
            case ast.If(test, body, otherwise):
                return self._if(test, body, otherwise)
            case ast.For(target, items, body, otherwise):
                self._for(target, items, partial(self._block, body))
                self._maybe(node, otherwise)
            case ast.While(test, body, otherwise):
                self._use(self._value(test))
                with self._accesses.under(frozenset()):
                    self._block(body)
                self._maybe(node, otherwise)
            case ast.With(managers, body):
                entered = [self._enter(each) for each in managers]
                self._block(body)
                for each in entered:
                    self._special(each, "__exit__")
            case ast.Try(body, handlers, otherwise, last) | ast.TryStar(body, handlers, otherwise, last):
                with self._accesses.under(frozenset()):
                    self._block([*body, *otherwise])
                for handler in handlers:
                    self._define(handler.name)
                    self._maybe(handler, handler.body)
                return self._block(last)
            case ast.Match(subject, cases):
                self._use(self._value(subject))
                for part in (part for case in cases for part in ast.walk(case.pattern)):
                    self._define(getattr(part, "name", None))
                self._accesses.join([_token(case) for case in cases if self._maybe(case, case.body)])
            case ast.FunctionDef(name):
                self._places.store(self._scope.slot(name), Known(name, Inline(node, self._scope)))
            case ast.ClassDef(name):
                self._define(name)
            case ast.Import(aliases) | ast.ImportFrom(_, aliases):
                for alias in aliases:
                    self._define(alias.asname or alias.name.partition(".")[0])
            case ast.Delete(targets):
                for target in targets:
                    self._assign(target, None)
            case ast.Return(value):
                self._scope.results.append(None if value is None else self._value(value))
            case _:
                self._parts(node)
        return not isinstance(node, ast.Return | ast.Raise | ast.Break | ast.Continue)

    def _is_held_in_place(self, target: ast.expr) -> bool:
        """Return whether `+=` would leave a variable with the same object, which is part of the training state."""
        slot = None
        match target:
            case ast.Name(name):
                slot = self._scope.slot(name)
            case ast.Attribute(parent, name) if owner := self._value(parent):
                slot = self._places.attribute(owner, name)
            case ast.Subscript(parent, index) if owner := self._value(parent):
                slot = self._places.item(owner, self._key(index))
        if slot is None or slot.fetch is None:
            return False
        value = slot.fetch(self._places.frames)
        return hasattr(type(value), "__iadd__") and self._places.known(slot.label, value) is None

    def _define(self, name: str | None) -> None:
        if name is not None:
            self._places.store(self._scope.slot(name), None)

    def _maybe(self, node: ast.AST, statements: Sequence[ast.stmt]) -> bool:
        with self._accesses.under(_token(node)):
            return self._block(statements)

    def _if(self, test: ast.expr, body: Sequence[ast.stmt], otherwise: Sequence[ast.stmt]) -> bool:
        if (truth := self._truth(test)) is not None:
            return self._block(body if truth else otherwise)
        # The rounds of an inner loop differ, and one of them is likely to assign what a later one reads.
        varies, was_later, open_ends = bool(names_in(test) & self._counters), self._is_later_round, []
        for holds, statements in ((True, body), (False, otherwise)):
            self._is_later_round = was_later or varies
            with self._accesses.under(frozenset() if varies else _conditions(test, holds=holds)):
                if self._block(statements):
                    open_ends.append(self._accesses.conditions)
        self._is_later_round = was_later
        self._accesses.join(open_ends)
        if len(open_ends) == 1:
            self._accesses.conditions = open_ends[0]
        return bool(open_ends)

    def _for(self, target: ast.expr, items: ast.expr, body: Callable[[], object]) -> None:
        outer = self._counters
        for item in self._items(items) or [None]:
            self._counters = outer | names_in(target)
            self._unpack(target, item)
            with self._accesses.under(frozenset()):
                body()
            if self._nodes > _MOST_NODES:
                break
        self._counters = outer

    def _items(self, node: ast.expr) -> list[Item]:
        """Follow an iterable, and return what is known of its items."""
        match node:
            case ast.Call(ast.Name("zip"), arguments):
                return list(zip_longest(*map(self._items, arguments)))
            case ast.Call(ast.Name("enumerate"), [items, *_]):
                return [(None, each) for each in self._items(items)]
            case ast.Call(ast.Name(name), [items], []) if name in _SAME_ITEMS:
                return self._items(items)
            case ast.Tuple(values) | ast.List(values):
                return [each for each in map(self._value, values) if each and type(each.value) not in PLAIN]
        known = self._value(node)
        if known is not None and isinstance(known.value, Items):
            return known.value
        if known is None or not isinstance(known.value, list | tuple):
            if not self._special(known, "__iter__") | self._special(known, "__next__"):
                self._use(known)
            return []
        if len(known.value) > _MOST_ITEMS:
            self._use(known)
        numbers = range(min(len(known.value), _MOST_ITEMS)) if self._places.glance(known) else ()
        found = [self._places.load(self._places.item(known, number)) for number in numbers]
        return [each for each in found if each is not None and type(each.value) not in PLAIN]

    def _unpack(self, target: ast.expr, item: Item) -> None:
        if item is None or isinstance(item, Known):
            self._assign(target, item)
        elif isinstance(target, ast.Tuple) and len(target.elts) == len(item):
            for part, each in zip(target.elts, item, strict=True):
                self._unpack(part, each)
        else:
            self._use(Known("", Items(item)))
            self._assign(target, None)

    def _enter(self, item: ast.withitem) -> Known | None:
        self._special(known := self._value(item.context_expr), "__enter__")
        if item.optional_vars is not None:
            self._assign(item.optional_vars, None)
        return known

    def _assign(self, target: ast.expr, value: Known | None) -> None:
        places = self._places
        match target:
            case ast.Name(name):
                places.store(self._scope.slot(name), value)
                return
            case ast.Attribute(parent, name) if (owner := self._value(parent)) and not owner.is_state:
                if owner.kind is Kind.ARRAY and name == "data":
                    places.overwrite(owner, empties=False)
                elif owner.kind in (Kind.SCRIPT, Kind.LIBRARY, Kind.CONTAINER):
                    places.store(places.attribute(owner, name), value)
                    return
            case ast.Subscript(parent, index):
                owner, key = self._value(parent), self._key(index)
                if owner is None or owner.kind is Kind.FIXED or owner.is_state:
                    pass
                elif self._special(owner, "__setitem__", [None, value]):
                    return
                elif owner.kind is Kind.CONTAINER and key is not MISSING:
                    places.store(places.item(owner, key), value)
                    return
                elif ast.unparse(index) in (":", "..."):
                    places.overwrite(owner, empties=False)
                else:
                    places.change(owner)
                    self._accesses.assign((id(owner.value), ast.dump(index)))
            case ast.Tuple(parts) | ast.List(parts):
                for part in parts:
                    self._assign(part, None)
            case ast.Starred(part):
                self._assign(part, None)
        self._use(value)

    # -- expressions

    def _use(self, known: Known | None) -> None:
        """Note that a value goes where it cannot be followed. A function is then likely to be called."""
        if known is None:
            return
        if isinstance(known.value, Items):
            for each in known.value:
                self._use(Known("", Items(each)) if type(each) is tuple else each)  # type: ignore[arg-type]
        elif isinstance(known.value, Inline | Method | FunctionType | MethodType | partial):
            with self._accesses.under(_token(known)):
                self.invoke(known, [], {})
        else:
            use(self._places, known)

    def _parts(self, node: ast.AST) -> None:
        for part in ast.iter_child_nodes(node):
            self._use(self._value(part)) if isinstance(part, ast.expr) else self._parts(part)

    def _truth(self, test: ast.expr) -> bool | None:
        known = self._value(test)
        if known is not None and type(known.value) in PLAIN:
            return bool(known.value)
        if known is not None and known.kind in (Kind.CONTAINER, Kind.ARRAY):
            self._places.glance(known)
        self._special(known, "__bool__") or self._special(known, "__len__")
        return None

    def _key(self, index: ast.expr) -> Any:
        self._use(known := self._value(index))
        value = MISSING if known is None else known.value
        return value if type(value) in PLAIN or attribute_of(type(value), "__hash__") is object.__hash__ else MISSING

    def _value(self, node: ast.expr) -> Known | None:
        """Follow an expression, and return its value if that is known."""
        self._nodes += 1
        match node:
            case ast.Constant(value):
                return Known("", value)
            case ast.Name(name):
                slot = self._scope.slot(name)
                is_new = self._is_later_round and self._places.is_new(slot)
                return None if is_new and not self._accesses.may_be_assigned(slot.key) else self._places.load(slot)
            case ast.Attribute(ast.Call(ast.Name("super")), name):
                return self._inherited(name)
            case ast.Attribute(parent, name):
                return self._attribute(self._value(parent), name)
            case ast.Subscript(parent, index):
                return self._item(self._value(parent), index)
            case ast.Call():
                return self._call(node, is_used=True)
            case ast.Lambda():
                return Known("", Inline(node, self._scope))
            case ast.NamedExpr(target, value):
                self._assign(target, known := self._value(value))
                return known
            case ast.UnaryOp(ast.Not(), operand):
                return None if (truth := self._truth(operand)) is None else Known("", not truth)
            case ast.Compare(left, [how], [right]) if type(how) in _COMPARISONS:
                return self._compare(self._value(left), how, self._value(right))
            case ast.BoolOp(how, values):
                return self._either(values, goes_on_if=isinstance(how, ast.And))
            case ast.IfExp(test, first, second):
                if (truth := self._truth(test)) is not None:
                    return self._value(first if truth else second)
                for holds, branch in ((True, first), (False, second)):
                    with self._accesses.under(_conditions(test, holds=holds)):
                        self._use(self._value(branch))
            case _ if isinstance(node, COMPREHENSIONS):
                outer, names = self._scope, set().union(*(names_in(each.target) for each in node.generators))
                self._scope = self._inner(Scope(outer.file, outer.globals, names, outer=outer))
                self._comprehension(node, node.generators)
                self._scope = outer
            case _:
                self._parts(node)
        return None

    def _inner(self, scope: Scope) -> Scope:
        self._places.alive.append(scope)
        return scope

    def _comprehension(self, node: ast.expr, clauses: list[ast.comprehension]) -> None:
        def body() -> None:
            for test in clauses[0].ifs:
                self._truth(test)
            self._comprehension(node, clauses[1:])

        if clauses:
            self._for(clauses[0].target, clauses[0].iter, body)
        for part in () if clauses else ast.iter_child_nodes(node):
            if isinstance(part, ast.expr):
                self._use(self._value(part))

    def _compare(self, left: Known | None, how: ast.cmpop, right: Known | None) -> Known | None:
        is_identity = isinstance(how, ast.Is | ast.IsNot)
        for each in () if is_identity else (left, right):
            self._use(each)
        if left and right and (is_identity or {type(left.value), type(right.value)} <= set(PLAIN)):
            with suppress(TypeError):
                return Known("", _COMPARISONS[type(how)](left.value, right.value))
        return None

    def _either(self, values: list[ast.expr], *, goes_on_if: bool) -> Known | None:
        known, is_decided = None, True
        with self._accesses.under(frozenset()):
            for value in values:
                self._use(known := self._value(value))
                if known is None or type(known.value) not in PLAIN:
                    is_decided = False
                    self._accesses.conditions |= _conditions(value, holds=goes_on_if)
                elif bool(known.value) != goes_on_if:
                    return known if is_decided or goes_on_if else None
        return known if is_decided else None

    def _attribute(self, owner: Known | None, name: str) -> Known | None:
        if owner is None or owner.kind is Kind.FIXED:
            return None
        value, places = owner.value, self._places
        found = attribute_of(value, name)
        if owner.kind is Kind.ARRAY and not callable(found):
            if name not in ("data", "shape", "dtype", "device", "ndim", "grad"):
                self._use(owner)
            return owner if name == "data" else None
        if isinstance(found, property):
            if self._is_followed(found.fget):
                return self.invoke(Known(owner.label, Method(owner, name, found.fget)), [], {})
            if owner.kind is not Kind.ITERATOR:
                places.read_all(owner)
            return None
        if isinstance(found, staticmethod):
            return Known(owner.label, found.__func__)
        if isinstance(found, classmethod):
            cls = places.known(owner.label, value if isinstance(value, type) else type(value))
            return cls and Known(owner.label, Method(cls, name, found.__func__))
        if callable(found) and found is attribute_of(type(value), name) and not isinstance(found, type):
            return Known(owner.label, Method(owner, name, found))
        if owner.is_state:
            return None if type(found) in PLAIN else places.known(f"{owner.label}.{name}", found)
        slot = places.attribute(owner, name)
        if self._accesses.is_assigned(slot.key):
            return places.load(slot)
        if found is MISSING and not isinstance(value, dict | nn.Module) and hasattr(type(value), "__getattr__"):
            places.read_all(owner)
        return places.load(slot) if places.glance(owner, at_one=True) else None

    def _inherited(self, name: str) -> Known | None:
        owner, cell = self._scope.receiver, self._scope.cells.get("__class__")
        if owner is None or cell is None or cell.cell_contents not in (classes := type(owner.value).__mro__):
            return None
        later = classes[classes.index(cell.cell_contents) + 1 :]
        function = next((vars(each)[name] for each in later if name in vars(each)), None)
        return Known(owner.label, Method(owner, name, function))

    def _item(self, owner: Known | None, index: ast.expr) -> Known | None:
        key, places = self._key(index), self._places
        if owner is None or self._special(owner, "__getitem__", [None]):
            return None
        if owner.kind is Kind.CONTAINER and key is not MISSING:
            slot = places.item(owner, key)
            is_there = self._accesses.is_assigned(slot.key) or places.glance(owner, at_one=True)
            return places.load(slot) if is_there else None
        if self._accesses.is_assigned((id(owner.value), ast.dump(index))):
            return None
        self._use(owner)
        if isinstance(owner.value, dict | list) and owner.value and not isinstance(index, ast.Slice):
            first = next(iter(owner.value.values() if isinstance(owner.value, dict) else owner.value))
            example = places.known(owner.label, first)
            return None if example is None or example.kind in (Kind.FIXED, Kind.CONTAINER) else example
        return None

    # -- calls

    def _call(self, node: ast.Call, *, is_used: bool) -> Known | None:
        if not is_used and (log := self._log_of(node.func)) is not None:
            self._parts(ast.Call(ast.Constant(None), node.args, node.keywords))
            self._places.change(log)
            return None
        function, name = self._value(node.func), getattr(node.func, "id", getattr(node.func, "attr", ""))
        arguments = [self._value(each) for each in node.args]
        named = {each.arg or f"**{number}": self._value(each.value) for number, each in enumerate(node.keywords)}
        first = arguments[0] if arguments else None
        if function is None and name in SHAPE_ONLY:
            return None
        if function is None and name in ("next", "len") and self._special(first, f"__{name}__"):
            return None
        if function is None and name == "len" and first is not None and first.kind is not Kind.CONTAINER:
            return None
        if name == "shuffle" and first is not None and first.kind in (Kind.ARRAY, Kind.CONTAINER):
            self._places.change(first)
        if (out := named.get("out")) is not None and out.kind is Kind.ARRAY:
            for each in arguments:
                self._use(each)
            self._places.overwrite(out, empties=False)
        return self.invoke(function, arguments, named, is_used=is_used)

    def _log_of(self, function: ast.expr) -> Known | None:
        """Return the dictionary of lists to which `log[key].append` or `log.setdefault(key, []).append` adds."""
        match function:
            case ast.Attribute(
                ast.Subscript(parent, key) | ast.Call(ast.Attribute(parent, "setdefault"), [key, _]), name
            ) if name in ADDING and (owner := self._value(parent)) is not None and isinstance(owner.value, dict):
                index = self._key(key)
                is_there = isinstance(function.value, ast.Subscript) and index in owner.value
                kinds = {type(each) for each in (*owner.value.values(),)[:_MOST_ITEMS]}
                makes = getattr(owner.value, "default_factory", list)
                return owner if not is_there and kinds <= {list, set} and makes in (list, set) else None
        return None

    def _is_followed(self, function: object) -> bool:
        function = _unwrapped(function)
        return isinstance(function, FunctionType) and is_script(function.__globals__, self._places.home)

    def _special(self, owner: Known | None, name: str, arguments: Sequence[Known | None] = ()) -> bool:
        """Follow a method that Python calls by itself, and return whether the script defines it."""
        if owner is None or not self._is_followed(function := attribute_of(type(owner.value), name)):
            return False
        self._use(self.invoke(Known(owner.label, Method(owner, name, function)), list(arguments), {}))
        return True

    def invoke(
        self,
        function: Known | None,
        arguments: list[Known | None],
        named: dict[str, Known | None],
        *,
        is_used: bool = True,
    ) -> Known | None:
        """Follow a call, and return its result if that is known."""
        places, value = self._places, None if function is None else function.value
        label = "" if function is None else function.label
        if isinstance(value, Inline):
            return self._follow(value.node, Scope(value.scope.file, {}, outer=value.scope), arguments, named)
        if isinstance(value, partial):
            given = {name: places.known(label, each) for name, each in value.keywords.items()}
            first = [places.known(label, each) for each in value.args]
            return self.invoke(places.known(label, value.func), [*first, *arguments], given | named, is_used=is_used)
        if isinstance(value, MethodType | BuiltinMethodType) and (owner := places.known(label, value.__self__)):
            value = Method(owner, getattr(value, "__name__", ""), getattr(value, "__func__", None))
        if isinstance(value, Method) and self._is_followed(value.function):
            arguments, value = [value.owner, *arguments], value.function
        elif function is not None and self._is_followed(call := attribute_of(type(value), "__call__")):
            value, arguments = call, [function, *arguments]
        if not isinstance(value, MethodType | Method) and self._is_followed(value):
            return self._function(_unwrapped(value), arguments, named)
        for each in (*arguments, *named.values()):
            self._use(each)
        if isinstance(value, Method):
            return call_method(places, value.owner, value.name, is_used=is_used)
        if function is not None and isinstance(value, nn.Module):
            self._forward(function)
        places.read_all(function)
        return None

    def _forward(self, model: Known) -> None:
        """Follow the hooks of all modules in a model, and the script's `forward` of each class once."""
        if any(each is nn.Module for each in self._calls):
            return
        self._calls.append(nn.Module)
        classes = set[type]()
        for name, module in model.value.named_modules():
            if (known := self._places.known(f"{model.label}.{name}".rstrip("."), module)) is None:
                continue
            for hook in (hook for kind in MODULE_HOOKS for hook in vars(module).get(kind, {}).values()):
                self.invoke(self._places.known(known.label, hook), [], {})
            if type(module) not in classes:
                classes.add(type(module))
                self._special(known, "forward")
        self._calls.pop()

    def _function(
        self, function: FunctionType, arguments: list[Known | None], named: dict[str, Known | None]
    ) -> Known | None:
        code = function.__code__
        cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
        scope, node = Scope(code.co_filename, function.__globals__, cells=cells), tree_of(code)
        if not isinstance(node, FUNCTIONS) or self._nodes > _MOST_NODES:
            for each in arguments + list(named.values()):
                self._places.read_all(each)
            self.watch(code, scope, cells)
            return None
        defaults = dict(zip(reversed(positional(node)), reversed(function.__defaults__ or ()), strict=False))
        defaults |= function.__kwdefaults__ or {}
        is_open = not arguments and not named  # a library may call it, with any arguments
        known = {
            name: self._places.known(name, each)
            for name, each in defaults.items()
            if type(each) not in PLAIN or not (is_open or any(name.startswith("**") for name in named))
        }
        return self._follow(node, scope, arguments, known | named)

    def watch(self, code: CodeType, scope: Scope, names: Iterable[str]) -> None:
        """Take code without source to read all `names` that have a value, and the globals that it mentions."""
        if code in self._calls:
            return
        self._calls.append(code)
        for slot in map(scope.slot, dict.fromkeys([*names, *code.co_names])):
            if not self._places.is_new(slot):
                known = self._places.load(slot)
                self._places.read_all(known)
                if known is not None and isinstance(known.value, FunctionType):
                    self._use(known)
            elif slot.fetch is not None:
                self._places.new.add(slot.label)
        self._calls.pop()

    def _follow(
        self, node: Function, scope: Scope, arguments: list[Known | None], named: dict[str, Known | None]
    ) -> Known | None:
        names, places = positional(node), self._places
        if node in self._calls or len(self._calls) > _MOST_CALLS:
            for each in (*arguments, *named.values()):
                places.read_all(each)
            return None
        self._inner(scope).names, scope.receiver = local_names(node), next(iter(arguments), None)
        given = named | dict(zip(names, arguments, strict=False))
        for each in (*arguments[len(names) :], *(given.pop(name) for name in given.keys() - scope.names)):
            self._use(each)
        for name, each in given.items():
            places.store(Slot((id(scope), name), name, None), each, is_argument=True)
        outer = self._scope, self._counters, places.line
        self._scope, self._counters = scope, set()
        self._calls.append(node)
        with self._accesses.under(frozenset()):
            self._block(node.body if isinstance(node.body, list) else [ast.Return(node.body, lineno=node.lineno)])
        self._calls.pop()
        self._scope, self._counters, places.line = outer
        for each in scope.results if len(scope.results) > 1 else ():
            self._use(each)
        return scope.results[0] if len(scope.results) == 1 else None


def _unwrapped(function: Any) -> Any:
    """Return the function within decorators such as `torch.no_grad()`."""
    for _ in range(_MOST_CALLS):
        if not isinstance(function, FunctionType) or "__wrapped__" not in vars(function):
            break
        function = vars(function)["__wrapped__"]
    return function


def _token(node: object) -> Conditions:
    """Return a condition that only this node has."""
    return frozenset({(str(id(node)), True)})


def _conditions(test: ast.expr, *, holds: bool) -> Conditions:
    match test:
        case ast.UnaryOp(ast.Not(), operand):
            return _conditions(operand, holds=not holds)
        case ast.BoolOp(how, values) if isinstance(how, ast.And) == holds:
            return frozenset().union(*(_conditions(each, holds=holds) for each in values))
    return frozenset({(ast.dump(test), holds)})
