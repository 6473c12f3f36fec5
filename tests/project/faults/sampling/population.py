"""Cosmic Ray's mutants of some files, and a uniform sample of them."""

import ast
import random
import re
from functools import lru_cache
from typing import NamedTuple

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.provider import OperatorProvider

_PROVIDER = OperatorProvider()
_OPERATORS = {name: _PROVIDER[name]() for name in _PROVIDER if not _PROVIDER[name].arguments()}


class Mutant(NamedTuple):
    path: str
    line: int
    column: int
    operator: str
    occurrence: int

    @property
    def name(self):
        return f"{self.path}:{self.line} {self.operator} {self.occurrence}"

    def applied(self, source):
        return _mutated(source, self.operator, self.occurrence)


@lru_cache(maxsize=1)  # each mutant is compiled, tried and shown, and parsing is slow
def _mutated(source, operator, occurrence):
    mutated = mutate_code(source, _OPERATORS[operator], occurrence)
    # Cosmic Ray does not import this class. The NameError would let any exception kill the mutant.
    return re.sub(r"\bCosmicRayTestingException\b", "FloatingPointError", mutated)


def sources_in(library, patterns):
    files = sorted(file for pattern in patterns for file in library.glob(pattern))
    return {file.relative_to(library).as_posix(): file.read_text(encoding="utf-8") for file in files}


def contains(node, line, column):
    return (node.lineno, node.col_offset) <= (line, column) < (node.end_lineno, node.end_col_offset)


def function_around(source, line, column):
    """The first line of the outermost function whose body has this place. None outside of all functions."""
    for node in ast.walk(ast.parse(source)):  # from the outside in
        if isinstance(node, ast.FunctionDef):
            first, last = node.body[0], node.body[-1]
            if (first.lineno, first.col_offset) <= (line, column) < (last.end_lineno, last.end_col_offset):
                return min(each.lineno for each in (node, *node.decorator_list))
    return None


def _types_in(tree):
    """Annotations and aliases. A mutant of `A | B` fails at the import, which says nothing about the tests."""
    for node in ast.walk(tree):
        yield from filter(None, (getattr(node, name, None) for name in ("annotation", "returns")))
    for node in tree.body:
        if isinstance(node, ast.Assign) and re.match("[A-Z][a-z]", ast.unparse(node.targets[0])):
            yield node


def mutants_of(path, source):
    """All mutants of a file, except those in types."""
    types, nodes = list(_types_in(ast.parse(source))), ast_nodes(get_ast(source))
    # No operator starts from these, which are most nodes.
    nodes = [node for node in nodes if node.type not in ("name", "newline", "trailer") and node not in [*"()[],.:="]]
    for name, operator in _OPERATORS.items():
        places = (start for node in nodes for start, _ in operator.mutation_positions(node))
        for occurrence, place in enumerate(places):
            if not any(contains(each, *place) for each in types):
                yield Mutant(path, *place, name, occurrence)


def shuffled(mutants, sources, seed):
    """The mutants that are valid Python, in the order that the seed gives."""
    for mutant in random.Random(seed).sample(mutants, len(mutants)):
        try:
            compile(mutant.applied(sources[mutant.path]), mutant.path, "exec")
        except SyntaxError:
            continue
        yield mutant
