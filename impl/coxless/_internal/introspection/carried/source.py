"""Finds the syntax tree of a running loop, or of a function."""

import ast
import inspect
import warnings
from collections import ChainMap
from collections.abc import Iterator
from functools import lru_cache
from types import CodeType, FrameType

type Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
type Statement = ast.For | ast.While
FUNCTIONS = (ast.FunctionDef, ast.AsyncFunctionDef, ast.Lambda)
COMPREHENSIONS = (ast.ListComp, ast.SetComp, ast.DictComp, ast.GeneratorExp)


def tree_of(code: CodeType) -> ast.AST | None:
    """Return the definition that `code` was compiled from, or its module. None if the source is not available."""
    return _tree_of(code, code.co_filename)  # code objects of different files can be equal


@lru_cache(maxsize=512)
def _tree_of(code: CodeType, _file: str) -> ast.AST | None:
    try:
        module, functions = _parsed("".join(inspect.findsource(code)[0]))
    except OSError, SyntaxError, ValueError:
        return None
    if code.co_name in ("<module>", "<genexpr>"):
        return module
    arguments = list(code.co_varnames[: code.co_argcount])
    found = functions.get((code.co_name, code.co_firstlineno), [])
    return next((each for each in found if positional(each) == arguments), None)


@lru_cache(maxsize=32)
def _parsed(text: str) -> tuple[ast.Module, dict[tuple[str, int], list[Function]]]:
    with warnings.catch_warnings(action="ignore", category=SyntaxWarning):
        module = ast.parse(text)
    functions: dict[tuple[str, int], list[Function]] = {}
    for node in ast.walk(module):
        if isinstance(node, ast.Lambda):
            functions.setdefault(("<lambda>", node.lineno), []).append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            functions.setdefault((node.name, [*node.decorator_list, node][0].lineno), []).append(node)
    return module, functions


def positional(function: Function) -> list[str]:
    """Return the names of a function's positional parameters."""
    return [each.arg for each in (*function.args.posonlyargs, *function.args.args)]


def within(tree: ast.AST) -> Iterator[ast.AST]:
    """Yield the nodes below `tree`, outer ones first, without the insides of functions and classes."""
    for node in ast.iter_child_nodes(tree):
        yield node
        if not isinstance(node, (*FUNCTIONS, ast.ClassDef)):
            yield from within(node)


def names_in(tree: ast.AST) -> set[str]:
    """Return all variables that occur in `tree`."""
    return {node.id for node in ast.walk(tree) if isinstance(node, ast.Name)}


@lru_cache(maxsize=512)
def written_by_getitem(cls: type) -> set[str]:
    """Return the attributes whose items `__getitem__` assigns, itself or through other methods."""
    written, methods = set[str](), ["__getitem__", "__getitems__"]
    for name in methods:
        functions = [inspect.unwrap(vars(each)[name]) for each in cls.__mro__ if name in vars(each)]
        trees = [tree for each in functions if hasattr(each, "__code__") and (tree := tree_of(each.__code__))]
        for node in (each for tree in trees for each in ast.walk(tree)):
            match node:
                case ast.Subscript(ast.Attribute(_, attribute), _, ast.Store()):
                    written.add(attribute)
                case ast.Call(ast.Attribute(ast.Subscript(ast.Attribute(_, attribute)), "copy_")):
                    written.add(attribute)
                case ast.Call(ast.Attribute(ast.Name("self"), method)) if method not in methods:
                    methods.append(method)
    return written


def read_by_loop(frame: FrameType) -> dict[str, object]:
    """Return the variables that the loop which is fetching an item in `frame` reads and never assigns."""
    tree = tree_of(frame.f_code)
    loop = tree and loop_at(tree, frame, by_call=False)
    names = [node for each in getattr(loop, "body", ()) for node in ast.walk(each) if isinstance(node, ast.Name)]
    assigned = {each.id for each in names if not isinstance(each.ctx, ast.Load)}
    assigned |= names_in(loop.target) if isinstance(loop, ast.For) else set()
    values = ChainMap(dict(frame.f_locals), frame.f_globals)
    return {each.id: values[each.id] for each in names if each.id in values and each.id not in assigned}


@lru_cache(maxsize=512)
def local_names(function: Function) -> frozenset[str]:
    """Return a function's parameters, and the other variables that are its own."""
    names, outer = set[str](), set[str]()
    for node in within(function):
        match node:
            case ast.Name(name, ast.Store()) | ast.arg(name) | ast.FunctionDef(name) | ast.ClassDef(name):
                names.add(name)
            case ast.alias(name, other):
                names.add(other or name.partition(".")[0])
            case ast.ExceptHandler(name=str(name)) | ast.MatchAs(name=str(name)):
                names.add(name)
            case ast.Global(declared) | ast.Nonlocal(declared):
                outer.update(declared)
    return frozenset(names - outer)


def spans(node: ast.expr | ast.stmt, line: int) -> bool:
    """Return whether a line is one of the node's."""
    return node.lineno <= line <= (node.end_lineno or node.lineno)


def loop_at(tree: ast.AST, frame: FrameType, *, by_call: bool) -> Statement | None:
    """Return the loop for which the frame is fetching an item. `tree` is the frame's source.

    That is the `for` statement or comprehension with its head in the frame's line. Or else it is the innermost loop
    around that line, if the line calls `next`, or if `by_call` says that it calls a function which does.
    """
    line, around, heading = frame.f_lineno, None, None
    for node in within(tree):
        if isinstance(node, ast.For | ast.While) and spans(node, line):
            around = node
            if isinstance(node, ast.For) and line <= (node.iter.end_lineno or 0):
                return node
        elif isinstance(node, COMPREHENSIONS) and spans(node, line) and heading is None:
            heading = node
        elif isinstance(node, ast.Name) and node.id == "next" and node.lineno == line:
            by_call = True
    if around is not None and by_call:
        return around
    if heading is None:
        return None
    first, *others = heading.generators
    items = [heading.key, heading.value] if isinstance(heading, ast.DictComp) else [heading.elt]
    rest = ast.ListComp(ast.Tuple([each for each in items if each is not None]), others)
    body: list[ast.stmt] = [ast.copy_location(ast.Expr(each), heading) for each in (*first.ifs, rest)]
    return ast.copy_location(ast.For(first.target, first.iter, body), heading)


def counters_of(loop: Statement) -> set[str]:
    """Return the variables that an `enumerate` in the loop's head counts up."""
    if not (isinstance(loop, ast.For) and isinstance(loop.target, ast.Tuple)):
        return set()
    items = loop.iter
    while isinstance(items, ast.Call) and items.args and (called := getattr(items.func, "id", "")) != "zip":
        if called == "enumerate":
            return names_in(loop.target.elts[0])
        items = items.args[0]
    return set()


def is_assigned_between(tree: ast.AST, name: str, first: int, last: int) -> bool:
    """Return whether a variable is assigned after the line `first` and before the line `last`."""
    stores = (node for node in within(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store))
    return any(node.id == name and first < node.lineno < last for node in stores)
