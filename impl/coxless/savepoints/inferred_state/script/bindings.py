"""Resolves the names in a script's source by scope, and lists all that is assigned to each."""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import CodeType
from typing import NamedTuple

_RECORDS = ("dict", "SimpleNamespace", "Namespace", "track")
"""Their keywords become attributes or entries."""


class Symbol(NamedTuple):
    """A variable, or an attribute. An entry with a constant key counts as an attribute."""

    scope: str
    """A function's qualified name; "" for a global; "." and the class, if that is known, for an attribute."""
    name: str


class Binding(NamedTuple):
    """An assignment, or the argument for a parameter."""

    node: ast.AST
    value: ast.expr | None
    """None if the source does not show it, as for a part of a returned tuple."""


class Bindings:
    """An index of some parsed files."""

    def __init__(self, trees: Iterable[ast.AST]) -> None:
        self.nodes = [node for tree in trees for node in ast.walk(tree)]
        self._parents = {child: node for node in self.nodes for child in ast.iter_child_nodes(node)}
        self._classes = {node.name: node for node in self.nodes if isinstance(node, ast.ClassDef)}
        self._functions: dict[str, list[ast.FunctionDef]] = defaultdict(list)
        self._locals: set[Symbol] = set()
        self._owners: dict[str, set[str]] = defaultdict(set)
        """For each attribute, the classes that assign it."""
        self._declare()
        self._bindings: dict[Symbol | None, list[Binding]] = defaultdict(list)
        for node in self.nodes:
            for symbol, value in self._bound_by(node):
                self._bindings[symbol].append(Binding(node, value))

    def of(self, symbol: Symbol) -> list[Binding]:
        """Return all that may assign a symbol. An object of an unknown class may be of any."""
        others = self._bindings[Symbol(".", symbol.name)] if symbol.scope[1:] and symbol.scope[0] == "." else []
        return self._bindings[symbol] + others

    def symbol(self, node: ast.AST) -> Symbol | None:
        """Return the symbol that an expression names, if it names one."""
        match node:
            case ast.Name(name, ast.Store()) if isinstance(self._definition_around(node), ast.ClassDef):
                return self._attribute(name, self._class_around(node))
            case ast.Name(name) | ast.arg(name):
                return self._variable(name, self._scope_of(node))
            case ast.Attribute(ast.Name("self"), name):
                return self._attribute(name, self._class_around(node))
            case ast.Attribute(_, name) | ast.Subscript(_, ast.Constant(str(name))):
                return self._attribute(name)
            case ast.Subscript(tensor, ast.Constant(0) | ast.Slice()):
                return self.symbol(tensor)
        return None

    def symbol_at(self, name: str, home: CodeType | type | None) -> Symbol:
        """Return the symbol of a running function's variable, of an instance's attribute, or else of a global."""
        if isinstance(home, type):
            return self._attribute(name, self._root(home.__name__) if home.__name__ in self._classes else None)
        return self._variable(name, home.co_qualname if home else "")

    def results(self, node: ast.AST) -> list[Binding]:
        """Return the `return` statements of the one function of the script's that an expression can call."""
        if (function := self.callee(node)) is None:
            return []
        found = (each for each in ast.walk(function) if isinstance(each, ast.Return))
        return [Binding(each, each.value) for each in found if self._definition_around(each) is function]

    def arguments(self, node: ast.AST) -> dict[Symbol | None, ast.expr]:
        """Return the arguments of such a call, by parameter."""
        if not isinstance(node, ast.Call) or (function := self.callee(node)) is None:
            return {}
        positional = [each for each in function.args.posonlyargs + function.args.args if each.arg != "self"]
        named = {each.arg: each for each in positional + function.args.kwonlyargs}
        pairs = [*zip(positional, node.args, strict=False)]
        pairs += [(named[each.arg], each.value) for each in node.keywords if each.arg in named]
        return {self.symbol(parameter): value for parameter, value in pairs}

    def around(self, node: ast.AST) -> Iterator[ast.AST]:
        """Yield the nodes around one, from the innermost up to its function or class."""
        while node in self._parents:
            yield (node := self._parents[node])
            if isinstance(node, ast.FunctionDef | ast.ClassDef):
                return

    def is_in_loop(self, node: ast.AST) -> bool:
        """Return whether a loop of its own function lies around a node."""
        return any(isinstance(each, ast.For | ast.While) for each in self.around(node))

    def _declare(self) -> None:
        foreign: set[Symbol] = set()
        for node in self.nodes:
            match node:
                case ast.FunctionDef(name):
                    owner = self._parents[node]
                    is_constructor = name == "__init__"
                    self._functions[getattr(owner, "name", name) if is_constructor else name].append(node)
                case ast.Global(names) | ast.Nonlocal(names):
                    foreign.update(Symbol(self._scope_of(node), name) for name in names)
                case ast.Attribute(ast.Name("self"), name, ast.Store()):
                    self._owners[name].add(self._class_around(node))
                case ast.Name(name, ast.Store()) if isinstance(self._definition_around(node), ast.ClassDef):
                    self._owners[name].add(self._class_around(node))
                case ast.Name(name, ast.Store()) | ast.arg(name):
                    self._locals.add(Symbol(self._scope_of(node), name))
        self._locals -= foreign

    def _bound_by(self, node: ast.AST) -> Iterable[tuple[Symbol | None, ast.expr | None]]:
        match node:
            case ast.Name(ctx=ast.Store()) | ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()):
                return [(self.symbol(node), self._assigned_to(node))]
            case ast.Dict(keys, values):
                entries = zip(keys, values, strict=True)
                return [(self._attribute(str(k.value)), each) for k, each in entries if isinstance(k, ast.Constant)]
            case ast.Call(ast.Name(name) | ast.Attribute(_, name), _, keywords) if name in _RECORDS:
                return [(self._attribute(each.arg), each.value) for each in keywords if each.arg]
            case ast.Call(ast.Attribute(tensor, name), [value]) if name.endswith("_"):  # in place, as `fill_`
                return [(self.symbol(tensor), value if name in ("fill_", "copy_") else None)]
        return self.arguments(node).items()

    def _assigned_to(self, target: ast.AST) -> ast.expr | None:
        match parent := self._parents[target]:
            case ast.Assign() | ast.AnnAssign() | ast.NamedExpr() | ast.AugAssign(op=ast.BitOr()):
                return parent.value
            case ast.Tuple(targets) if isinstance(values := self._assigned_to(parent), ast.Tuple):
                pairs = zip(targets, values.elts, strict=True) if len(targets) == len(values.elts) else ()
                return next((value for each, value in pairs if each is target), None)
        return None

    def callee(self, node: ast.AST) -> ast.FunctionDef | None:
        """Return the function that a call or a property runs, if the source has only one of that name."""
        match node:
            case ast.Call(ast.Name(name) | ast.Attribute(_, name)):
                found = self._functions[name]
            case ast.Attribute(_, name):
                found = [each for each in self._functions[name] if "property" in map(ast.unparse, each.decorator_list)]
            case _:
                return None
        return found[0] if len(found) == 1 else None

    def _variable(self, name: str, scope: str) -> Symbol:
        while scope and Symbol(scope, name) not in self._locals:
            scope = scope.rpartition(".<locals>")[0]
        return Symbol(scope, name)

    def _attribute(self, name: str, owner: str | None = None) -> Symbol:
        owners = self._owners[name] if owner is None else self._owners[name] & {owner}
        return Symbol(f".{min(owners)}" if len(owners) == 1 else ".", name)

    def _definition_around(self, node: ast.AST) -> ast.FunctionDef | ast.ClassDef | None:
        return next((each for each in self.around(node) if isinstance(each, ast.FunctionDef | ast.ClassDef)), None)

    def _scope_of(self, node: ast.AST) -> str:
        if (definition := self._definition_around(node)) is None:
            return ""
        if (outer := self._definition_around(definition)) is None:
            return definition.name
        separator = "." if isinstance(outer, ast.ClassDef) else ".<locals>."
        return self._scope_of(definition) + separator + definition.name

    def _class_around(self, node: ast.AST) -> str:
        if (definition := self._definition_around(node)) is None:
            return ""
        return self._root(definition.name) if isinstance(definition, ast.ClassDef) else self._class_around(definition)

    def _root(self, name: str, *seen: str) -> str:
        """Return a class's topmost base in the source, with which it shares its attributes."""
        bases = [each for each in map(ast.unparse, self._classes[name].bases) if each in self._classes]
        return self._root(bases[0], name, *seen) if bases and name not in seen else name
