"""The source of the step functions, compiled for symbols.

A symbol cannot notice all that Python does with it: `is`, `isinstance`, a counter in a loop, an `except`. So the source
may use only the syntax and the names that are listed here, and none of them keeps state. Comprehensions and loops
become calls, which run their body once, for an unknown member.

Besides what proof/__init__.py lists, a step may use `(*these, one)` and `dict.fromkeys`, and `get` and
`values` of a dictionary. One that is keyed by member also has `[]` and the union. One that is keyed by rank has to be
built over sorted members, so that its values do not depend on the order of a list.
"""

import ast
import builtins
import copy
import inspect
import traceback
from collections.abc import Callable, Iterator, Mapping
from functools import wraps
from pathlib import PurePath
from types import GeneratorType, ModuleType, SimpleNamespace
from typing import Any, NoReturn

from coxless_model.proof.scripts import CHOICE
from coxless_model.proof.ties.sets import Builtins, Many
from coxless_model.proof.ties.symbols import Opaque, Path, Refused, described
from coxless_model.spec import hardened, process, recovery, store, values

MODULES = (values, process, hardened, recovery)
"""Each imports only from those before it, and constants from `store.py`."""
TUPLES = (
    *(values.Member, values.Listed, values.Epoch, values.Record, values.Signature),
    *(process.Setting, process.Process, process.Move),
)
ATTRIBUTES = {
    *(name for each in TUPLES for name in vars(each) if not name.startswith("_")),
    *("_replace", "fromkeys", "get", "values"),
}
FUNCTIONS = ("tuple", "frozenset", "sorted", "any", "all", "next", "max", "len")
"""Those of Python that symbols understand, besides `bool` and `dict.fromkeys`."""
SYNTAX = (
    *(ast.FunctionDef, ast.Lambda, ast.arguments, ast.arg, ast.Call, ast.keyword, ast.Return, ast.Yield, ast.YieldFrom),
    *(ast.If, ast.IfExp, ast.For, ast.Assert, ast.Expr, ast.Pass, ast.Assign, ast.AnnAssign, ast.AugAssign),
    *(ast.Name, ast.Constant, ast.Attribute, ast.Subscript, ast.Slice, ast.Tuple, ast.Dict, ast.Starred),
    *(ast.GeneratorExp, ast.ListComp, ast.DictComp, ast.comprehension, ast.Load, ast.Store),
    *(ast.BoolOp, ast.boolop, ast.Compare, ast.cmpop, ast.UnaryOp, ast.Not, ast.USub),
    *(ast.BinOp, ast.Add, ast.Sub, ast.BitOr),
)
INDEXED = """
class Indexed(tuple[Member, ...]):
    @cached_property
    def _set(self) -> frozenset[Member]:
        return frozenset(self)

    def __contains__(self, member: object) -> bool:
        return member in self._set
"""
"""The one collection of the model that is not Python's own. With this text it is a tuple, and any other is refused."""


def source_of(module: ModuleType) -> str:
    return inspect.getsource(module)


class Functions:
    """The functions of the model, on symbols."""

    def __init__(self, changed: Mapping[str, str]) -> None:
        """changed: the name of a module -> a source to take in the place of its own. Raises Refused."""
        self._python = Builtins(None)  # type: ignore[arg-type]
        self._sources = {inspect.getfile(each): changed.get(each.__name__) or source_of(each) for each in MODULES}
        self._loaded = {store.__name__: {name: it for name, it in vars(store).items() if type(it) in (str, tuple)}}
        for module in MODULES:
            self._loaded[module.__name__] = self._load(module)

    def on(self, path: Path, function: Callable[..., Any]) -> Callable[..., Any]:
        """This function of the model, for a run on this path."""
        self._python.path = path
        module = next((each for each in MODULES if vars(each).get(function.__name__) is function), None)
        if module is None:
            raise Refused(f"`{function.__name__}` is not a function of the files that the proof reads")
        found: Callable[..., Any] = self._loaded[module.__name__][function.__name__]
        return found

    def located(self, error: Exception) -> Refused:
        """The error, with the lines of the model that have led to it."""
        reason = str(error) if isinstance(error, Refused) else f"it raises {type(error).__name__}: {error}"
        frames = [each for each in traceback.extract_tb(error.__traceback__) if each.filename in self._sources]
        lines = dict.fromkeys(self._line(each.filename, each.lineno or 1) for each in frames)
        return Refused("\n".join((reason, *lines)))

    def _line(self, file: str, number: int) -> str:
        return f"  spec/{PurePath(file).name}:{number}: {self._sources[file].splitlines()[number - 1].strip()}"

    def _load(self, module: ModuleType) -> dict[str, Any]:
        file = inspect.getfile(module)
        names: dict[str, Any] = {"__builtins__": self._builtins()}
        for node in ast.parse(self._sources[file]).body:
            try:
                self._define(node, module, names)
            except Refused as error:
                raise Refused(f"{error}\n{self._line(file, node.lineno)}") from None
        return names

    def _define(self, node: ast.stmt, module: ModuleType, names: dict[str, Any]) -> None:
        match node:
            case ast.FunctionDef():
                code = ast.fix_missing_locations(ast.Module([_for_symbols(node)], []))
                exec(compile(code, inspect.getfile(module), "exec"), names)  # with the `annotations` of this file
            case ast.ClassDef(name="Indexed") if module is values:
                text = [each for each in node.body if not _is_docstring(each)]
                if ast.unparse(copy.replace(node, body=text)) != ast.unparse(ast.parse(INDEXED)):
                    raise Refused("`Indexed` is taken for a tuple, but its text is not that in proof/ties/source.py")
                names[node.name] = self._python.tuple_
            case ast.ClassDef() if (kind := vars(module).get(node.name)) in TUPLES:
                _check_tuple(node)
                names[node.name] = self._python.epoch if kind is values.Epoch else kind
            case ast.ClassDef():
                names[node.name] = _unknown(node.name)
            case ast.Import() | ast.ImportFrom():
                known = self._loaded.get(getattr(node, "module", ""), {})
                for each in node.names:
                    if each.name == "*" or (each.asname or each.name) in ("cached_property", "frozenset", "tuple"):
                        _check_import(node, each)
                    names[(each.asname or each.name).partition(".")[0]] = known.get(each.name, _unknown(each.name))
            case ast.Assign(targets=[ast.Name(name)]) | ast.AnnAssign(target=ast.Name(name)) if not _calls(node):
                names[name] = _constant(name, node.value)
            case _ if not _is_docstring(node):
                raise Refused("it runs a statement when the file is imported")

    def _builtins(self) -> dict[str, Any]:
        python = self._python
        return {
            **{name: _unknown(name) for name in vars(builtins)},
            **{name: getattr(python, f"{name}_") for name in FUNCTIONS},
            **{f"<{name}>": getattr(python, name) for name in ("generated", "listed", "dictionary", "joined")},
            "bool": bool,
            "dict": SimpleNamespace(fromkeys=python.fromkeys),
            "<loop>": self._loop,
            "<generator>": _generator,
            "<or nothing>": lambda them: them if isinstance(them, Many) else them or (),
            "<known>": _known,
            "<refuse>": _refuse,
        }

    def _loop(self, them: Any, independent: bool) -> Iterator[Any]:
        """What a `for` or a `yield from` goes through.

        independent: no round of the loop can tell what the others do. Then one round stands for all.
        """
        path = self._python.path
        if type(them) is tuple:
            yield from them
        elif isinstance(them, Yielded):
            before = path.used.count(LOOP)
            path.use("the results of a generator", 99)
            found = list(them.take())
            if path.used.count(LOOP) > before and not independent:
                raise Refused(DEPENDENT)
            yield from found
        elif not independent:
            raise Refused(DEPENDENT)
        else:
            path.use(LOOP, 1)
            yield from (each for there, each in self._python.many(them).at(CHOICE.member) if path.branch(there))


LOOP = "a loop over members"
DEPENDENT = "its loop over members is not of the form `for member in members: yield from function(names)`"


class Yielded(Opaque):
    """A generator. It would keep count of how often it was asked, so it is read once, and whole."""

    what = "a generator"

    def __init__(self, generator: GeneratorType[Any, Any, Any]) -> None:
        self._left = [generator]

    def take(self) -> Iterator[Any]:
        return self._left.pop() if self._left else _refuse("it reads a generator twice")


def _generator(function: Callable[..., Any]) -> Callable[..., Yielded]:
    return wraps(function)(lambda *arguments, **named: Yielded(function(*arguments, **named)))


def _unknown(name: str) -> Opaque:
    return Opaque(f"`{name}`, which the proof does not know")


def _refuse(reason: str) -> NoReturn:
    raise Refused(reason)


def _known(value: Any) -> Any:
    """A value of which it is known whether it is None."""
    return _refuse(f"it looks at {described(value)}") if type(value) is Opaque else value


def _constant(name: str, value: ast.expr | None) -> Any:
    if value is not None and all(isinstance(each, SYNTAX) for each in ast.walk(value)):
        try:
            return ast.literal_eval(value)
        except ValueError:
            pass
    return _unknown(name)


def _calls(node: ast.AST) -> bool:
    return any(isinstance(each, ast.Call) for each in ast.walk(node))


def _is_docstring(node: ast.stmt) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)


def _check_import(node: ast.Import | ast.ImportFrom, name: ast.alias) -> None:
    if (getattr(node, "module", ""), name.name, name.asname) != ("functools", "cached_property", None):
        raise Refused(f"it imports `{name.asname or name.name}`")


def _check_tuple(node: ast.ClassDef) -> None:
    """The methods of a named tuple run as they are. So they may only look at their arguments."""
    if node.decorator_list or [ast.unparse(each) for each in node.bases] != ["NamedTuple"]:
        raise Refused(f"`{node.name}` is no plain named tuple")
    for each in node.body:
        if isinstance(each, ast.FunctionDef):
            given = {argument.arg for argument in each.args.args}
            inside = [part for statement in each.body for part in _walk(statement)]
            plain = not each.name.startswith("_") and set(map(ast.unparse, each.decorator_list)) <= {"property"}
            own = all(part.id in given for part in inside if isinstance(part, ast.Name))
            if not plain or not own or each.args.defaults or any(_unsupported(part, None) for part in inside):
                raise Refused(f"the method `{node.name}.{each.name}` does more than to look at its arguments")
        elif not _is_docstring(each) and not (isinstance(each, ast.AnnAssign) and not _calls(each)):
            raise Refused(f"`{node.name}` is no plain named tuple")


# --- One function -----------------------------------------------------------------------------------------------------


def _children(node: ast.AST) -> Iterator[ast.AST]:
    annotations = (getattr(node, "annotation", None), getattr(node, "returns", None))
    return (each for each in ast.iter_child_nodes(node) if each not in annotations)


def _walk(node: ast.AST) -> Iterator[ast.AST]:
    yield node
    for child in _children(node):
        yield from _walk(child)


def _unsupported(node: ast.AST, parent: ast.AST | None) -> str:
    """What is wrong with this piece of syntax, if anything."""
    match node:
        case ast.Attribute(attr=name) if name not in ATTRIBUTES:
            return f"`.{name}`"
        case ast.Attribute(ctx=ast.Store()) | ast.Subscript(ctx=ast.Store()) | ast.Starred(ctx=ast.Store()):
            return "an assignment to something else than a name"
        case ast.AugAssign(op=op) if not isinstance(op, ast.Add):
            return "an operator that changes its operand"
        case ast.Compare(ops=ops, comparators=right) if any(isinstance(op, ast.Is | ast.IsNot) for op in ops):
            return "" if list(map(ast.unparse, right)) == ["None"] else "`is` with something else than None"
        case ast.FunctionDef(decorator_list=[_, *_]):
            return "a decorator"
        case ast.GeneratorExp() | ast.ListComp() | ast.DictComp() if len(node.generators) > 1:
            return "two loops in one comprehension"
        case ast.GeneratorExp() if not _consumes(parent):
            return "a generator that is not read at once"
    return "" if isinstance(node, SYNTAX) else f"the syntax `{type(node).__name__}`"


def _consumes(node: ast.AST | None) -> bool:
    return isinstance(node, ast.Call) and ast.unparse(node.func) in (*FUNCTIONS, "dict.fromkeys", "Indexed")


def _for_symbols(function: ast.FunctionDef) -> ast.stmt:
    """A function with syntax that is not listed refuses to run. It may be one that no step calls."""
    for parent in (ast.Module([function], []), *_walk(function)):
        for node in _children(parent):
            if wrong := _unsupported(node, parent):
                refusal = ast.parse(f"def {function.name}(*_, **__): pass").body[0]
                assert isinstance(refusal, ast.FunctionDef)
                refusal.body = [ast.Expr(_call("refuse", ast.Constant(f"it uses {wrong}")))]
                for each in ast.walk(refusal):
                    ast.copy_location(each, node if hasattr(node, "lineno") else parent)
                return refusal
    rewritten: ast.stmt = _Rewriter(function).visit(function)
    return rewritten


def _call(name: str, *arguments: ast.expr) -> ast.Call:
    """No source can spell these names."""
    return ast.Call(ast.Name(f"<{name}>", ast.Load()), list(arguments), [])


def _yields(node: ast.AST) -> bool:
    inside = (each for each in _children(node) if not isinstance(each, ast.FunctionDef | ast.Lambda))
    return isinstance(node, ast.Yield | ast.YieldFrom) or any(map(_yields, inside))


class _Rewriter(ast.NodeTransformer):
    def __init__(self, function: ast.FunctionDef) -> None:
        # A closure would see the variable of a loop as a later round has left it.
        self.closures = sum(isinstance(each, ast.FunctionDef | ast.Lambda) for each in ast.walk(function)) > 1

    def visit(self, node: ast.AST) -> Any:
        return ast.copy_location(super().visit(node), node)

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        self.generic_visit(node)
        node.decorator_list = [_call("generator").func] if _yields(node) else []
        return node

    def visit_Lambda(self, node: ast.Lambda) -> ast.AST:
        self.generic_visit(node)
        return _call("generator", node) if _yields(node) else node

    def _comprehension(self, name: str, node: ast.GeneratorExp | ast.ListComp | ast.DictComp) -> ast.AST:
        """`f(x) for x in xs if g(x)` becomes `<name>(xs, lambda each: [f(x) for x in each if g(x)])`, of one each."""
        self.generic_visit(node)
        (loop,) = node.generators
        if not isinstance(node, ast.DictComp):
            element = node.elt
        elif node.value is None:
            raise Refused("a comprehension that unpacks with `**` has no formula: name its keys and values")
        else:
            element = ast.Tuple([node.key, node.value], ast.Load())
        one = ast.comprehension(loop.target, ast.Tuple([ast.Name("<each>", ast.Load())], ast.Load()), loop.ifs, 0)
        arguments = ast.arguments([], [ast.arg("<each>")], None, [], [], None, [])
        return _call(name, loop.iter, ast.Lambda(arguments, ast.ListComp(element, [one])))

    def visit_GeneratorExp(self, node: ast.GeneratorExp) -> ast.AST:
        return self._comprehension("generated", node)

    def visit_ListComp(self, node: ast.ListComp) -> ast.AST:
        return self._comprehension("listed", node)

    def visit_DictComp(self, node: ast.DictComp) -> ast.AST:
        return self._comprehension("dictionary", node)

    def visit_For(self, node: ast.For) -> ast.AST:
        match node:
            case ast.For(body=[ast.Expr(ast.YieldFrom(ast.Call(ast.Name(), arguments, [])))], orelse=[]):
                independent = not self.closures and all(isinstance(each, ast.Name) for each in arguments)
            case _:
                independent = False
        self.generic_visit(node)
        node.iter = _call("loop", node.iter, ast.Constant(independent))
        return node

    def visit_YieldFrom(self, node: ast.YieldFrom) -> ast.AST:
        self.generic_visit(node)
        node.value = _call("loop", node.value, ast.Constant(True))
        return node

    def visit_Tuple(self, node: ast.Tuple) -> ast.AST:
        self.generic_visit(node)
        if not any(isinstance(each, ast.Starred) for each in node.elts):
            return node
        parts = (each.value if isinstance(each, ast.Starred) else ast.Tuple([each], ast.Load()) for each in node.elts)
        return _call("joined", *parts)

    def visit_BoolOp(self, node: ast.BoolOp) -> ast.AST:
        """`members or ()` is the list, whether it is empty or not."""
        self.generic_visit(node)
        match node:
            case ast.BoolOp(ast.Or(), [them, ast.Tuple([])]):
                return _call("or nothing", them)
        return node

    def visit_Compare(self, node: ast.Compare) -> ast.AST:
        self.generic_visit(node)
        if isinstance(node.ops[0], ast.Is | ast.IsNot):
            node.left = _call("known", node.left)
        return node
