"""Mutants of the training state machine: copies that each lack one guard (a condition in its source).

The mutants are generated from the source, so no guard can be forgotten.
"""

import ast
import inspect
from collections.abc import Iterable, Iterator
from types import ModuleType
from typing import NamedTuple

from coxless.training.machine import overwrite, rendezvous, steps
from coxless_model.runs import names
from coxless_traces.conformance.data_parallel.world import Machine

_MODULES = (rendezvous, steps, overwrite)


class Guard(NamedTuple):
    """A condition in the source of the training state machine, which a mutant replaces with a constant."""

    name: str
    """The function, and the number of the condition in it: "due.3"."""
    text: str
    """The function's name, the condition's source text, and the constant that replaces it."""


def _conditions(tree: ast.Module) -> Iterator[tuple[Guard, ast.expr, bool]]:
    """Yield each condition in a module's functions that a mutant can replace with a constant.

    Each item has the condition's name and text (a `Guard`), its AST node, and the constant. An operand of `and` becomes
    True. An operand of `or`, or a whole test such as that of an `if`, becomes False.
    """
    for function in (node for node in tree.body if isinstance(node, ast.FunctionDef)):
        found: list[tuple[ast.expr, bool]] = []
        for node in ast.walk(function):
            test = node.guard if isinstance(node, ast.match_case) else getattr(node, "test", None)
            if isinstance(node, ast.BoolOp):  # a list is a default, and no condition
                found += [
                    (each, isinstance(node.op, ast.And)) for each in node.values if not isinstance(each, ast.List)
                ]
            if test is not None and not isinstance(node, ast.Assert):
                found.append((test, False))
        found.sort(key=lambda each: (each[0].lineno, each[0].col_offset))
        for number, (test, constant) in enumerate(found, start=1):
            name = function.name.lstrip("_")
            yield Guard(f"{name}.{number}", f"{name}: {ast.unparse(test)} -> {constant}"), test, constant


def guards(modules: Iterable[ModuleType] = _MODULES) -> list[Guard]:
    """Return all conditions (guards) in the source of these modules that a mutant can disable."""
    return [guard for module in modules for guard, *_ in _conditions(ast.parse(inspect.getsource(module)))]


def guard_named(given: str) -> str:
    """Return the exact spelling of a mutant's name that a user typed, such as "due.3". Raises ValueError if unknown.

    A mutant is named after the condition that it disables: "due.3" is the third condition in the function `due`.
    """
    known = [guard.name for guard in guards()]
    found = names.find(given, known)
    if found is None:
        raise ValueError(f"the training machine has no guard {given!r:.200}; {names.advice(given, known)}")
    return found


def mutated(name: str) -> Machine:
    """Return a mutant of the training state machine, in whose source one condition is replaced with a constant.

    `name` gives the function and the number of the condition in it, such as "due.3". Raises ValueError if unknown.
    """
    name = guard_named(name)
    meeting, stepping, receiving = (without(module, name) for module in _MODULES)
    vars(stepping)["rendezvous"] = meeting
    return Machine(
        stepping.transition,
        stepping.may_save,
        stepping.may_checkpoint,
        stepping.has_result,
        stepping.heir,
        meeting.status,
        meeting.awaited,
        receiving.may_overwrite,
    )


def without(module: ModuleType, name: str) -> ModuleType:
    """Return a copy of `module`, recompiled with one condition replaced with a constant, for mutation testing.

    `name` gives the function and the number of the condition in it, such as "due.3". If the module has no such
    condition, the copy is unchanged.
    """
    tree = ast.parse(inspect.getsource(module))
    removed = {test: constant for guard, test, constant in _conditions(tree) if guard.name == name}

    class Remove(ast.NodeTransformer):
        def visit(self, node: ast.AST) -> ast.AST:
            return ast.Constant(removed[node]) if node in removed else self.generic_visit(node)

    copy = ModuleType(module.__name__)
    Remove().visit(tree)
    exec(compile(ast.fix_missing_locations(tree), f"<mutant {name}>", "exec"), vars(copy))
    return copy
