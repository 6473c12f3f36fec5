"""The control flow graph of a code object."""

import dis
import functools
import inspect
from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from types import CodeType

_JUMPS = frozenset(dis.hasjump)
_NO_NEXT = frozenset(
    {"RETURN_VALUE", "RAISE_VARARGS", "RERAISE"} | {"JUMP_FORWARD", "JUMP_BACKWARD", "JUMP_BACKWARD_NO_INTERRUPT"}
)
_PAIRS = {
    "LOAD_FAST_LOAD_FAST": ("load", "load"),
    "LOAD_FAST_BORROW_LOAD_FAST_BORROW": ("load", "load"),
    "STORE_FAST_LOAD_FAST": ("store", "load"),
    "STORE_FAST_STORE_FAST": ("store", "store"),
}

Span = tuple[tuple[int, int], tuple[int, int]]
"""Line and column at which a piece of source begins, and at which it ends."""


@dataclass(frozen=True)
class Node:
    """One instruction. Other instructions are named by their index."""

    opname: str
    argument: object
    span: Span | None
    accesses: tuple[tuple[str, str], ...]
    """In order: "load", "store" or "delete", and a local or cell variable."""
    successors: tuple[int, ...]
    """The handler of its exceptions is among them."""
    swallowed: int | None
    """Where it goes on if it ends a `with` block whose context manager swallows an exception."""
    in_comprehension: bool
    inlined_accesses: tuple[tuple[str, str], ...]
    """As `accesses`, for the variables of an inlined comprehension."""


@dataclass(frozen=True, eq=False)
class Flow:
    """The instructions of a code object."""

    nodes: tuple[Node, ...]
    offsets: tuple[int, ...]

    def index(self, offset: int) -> int:
        """The instruction that a frame with this `f_lasti` runs."""
        index = bisect_right(self.offsets, offset) - 1
        while self.nodes[index].opname == "EXTENDED_ARG":
            index += 1
        return index

    def loop_around(self, index: int) -> frozenset[int]:
        """The instructions of the innermost loop around an instruction. Empty if there is none."""
        return min((body for body in _loops(self).values() if index in body), key=len, default=frozenset())

    def is_for(self, body: frozenset[int]) -> bool:
        """Whether a loop takes its values from an iterator."""
        return any(self.nodes[head].opname == "FOR_ITER" for head, each in _loops(self).items() if each == body)

    def fors_around(self, index: int) -> list[int]:
        """The heads of the `for` statements around an instruction, from the outermost."""
        around = (head for head, body in _loops(self).items() if index in body)
        return sorted(head for head in around if self.nodes[head].opname == "FOR_ITER")

    def leading_to(self, index: int) -> frozenset[int]:
        """The instructions from which one can be reached."""
        return _reached([index], _predecessors(self).__getitem__)

    def subject(self, index: int) -> object:
        """The name with which the source of an instruction begins: `f` of `f(x)`, `a` of `a.b[i]`."""
        if (span := self.nodes[index].span) is None:
            return None
        for node in reversed(self.nodes[max(index - 200, 0) : index]):
            if node.opname in ("LOAD_GLOBAL", "LOAD_NAME") and node.span and node.span[0] == span[0]:
                return node.argument
            if node.accesses and node.span and node.span[0] == span[0]:
                return node.accesses[0][1]
        return None


@functools.lru_cache(maxsize=256)
def flow_of(code: CodeType) -> Flow:
    """Reads the bytecode."""
    bytecode = dis.Bytecode(code)
    instructions = list(bytecode)
    offsets = tuple(each.offset for each in instructions)
    at = {offset: index for index, offset in enumerate(offsets)}
    handlers = {
        offset: at[entry.target]
        for entry in bytecode.exception_entries  # type: ignore[attr-defined]
        for offset in range(entry.start, entry.end, 2)
    }
    # A comprehension is inlined, and borrows the slots of variables of the same name.
    borrowed = [
        (each.offset, span, each.argval)
        for each in instructions
        if each.opname == "LOAD_FAST_AND_CLEAR" and (span := _span(each))
    ]
    nodes = []
    ends_with = False
    for index, each in enumerate(instructions):
        successors = [] if each.opname in _NO_NEXT or index + 1 == len(instructions) else [index + 1]
        swallowed = None
        if each.opcode in _JUMPS and each.opname != "END_ASYNC_FOR":
            if ends_with and each.opname.endswith("IF_TRUE"):
                swallowed, ends_with = at[each.argval], False
            else:
                successors.append(at[each.argval])
        ends_with = ends_with or each.opname == "WITH_EXCEPT_START"
        if each.offset in handlers:
            successors.append(handlers[each.offset])
        span = _span(each)
        hidden = {
            name
            for start, whole, name in borrowed
            if span and start <= each.offset and whole[0] <= span[0] and span[1] <= whole[1]
        }
        accesses = tuple(access for access in _accesses(each, code) if access[1] not in hidden)
        inside = bool(hidden)
        inlined = tuple(access for access in _slot_accesses(each) if access[1] in hidden) if hidden else ()
        nodes.append(Node(each.opname, each.argval, span, accesses, tuple(successors), swallowed, inside, inlined))
    return Flow(tuple(nodes), offsets)


def _span(instruction: dis.Instruction) -> Span | None:
    match instruction.positions:
        case (int(line), int(end_line), int(column), int(end_column)):
            return (line, column), (end_line, end_column)
    return None


def is_module(code: CodeType) -> bool:
    """Whether it is the top level of a script or a class. Its variables are then the names that it assigns."""
    return not code.co_flags & inspect.CO_OPTIMIZED


@functools.lru_cache(maxsize=256)
def variables_of(code: CodeType) -> tuple[str, ...]:
    """Its locals and cells."""
    if not is_module(code):
        return code.co_varnames + code.co_cellvars + code.co_freevars
    stored = (each.argval for each in dis.get_instructions(code) if each.opname == "STORE_NAME")
    return tuple(name for name in dict.fromkeys(stored) if not name.startswith("__"))


@functools.lru_cache(maxsize=4096)
def globals_read(code: CodeType) -> frozenset[str]:
    """The globals that a function or a class, and those within it, can read."""
    names = {each.argval for each in dis.get_instructions(code) if each.opname in ("LOAD_GLOBAL", "LOAD_NAME")}
    return frozenset(names).union(*(globals_read(each) for each in code.co_consts if isinstance(each, CodeType)))


def _accesses(instruction: dis.Instruction, code: CodeType) -> Iterable[tuple[str, str]]:
    name = instruction.opname
    if is_module(code):
        if isinstance(instruction.argval, CodeType):  # as a closure reads its cells where it is made
            return [("load", each) for each in variables_of(code) if each in globals_read(instruction.argval)]
        own = name in ("LOAD_NAME", "STORE_NAME", "DELETE_NAME") and instruction.argval in variables_of(code)
        return [(name.partition("_")[0].lower(), instruction.argval)] if own else []
    return _slot_accesses(instruction)


def _slot_accesses(instruction: dis.Instruction) -> Iterable[tuple[str, str]]:
    name = instruction.opname
    if name in _PAIRS:
        return zip(_PAIRS[name], instruction.argval, strict=True)
    verb = name.partition("_")[0].lower()
    if verb in ("load", "store", "delete") and ("FAST" in name or "DEREF" in name):
        return [(verb, instruction.argval)]
    return []


def _all_successors(node: Node) -> tuple[int, ...]:
    return node.successors if node.swallowed is None else (*node.successors, node.swallowed)


@functools.lru_cache(maxsize=256)
def _predecessors(flow: Flow) -> list[list[int]]:
    found: list[list[int]] = [[] for _ in flow.nodes]
    for index, node in enumerate(flow.nodes):
        for successor in _all_successors(node):
            found[successor].append(index)
    return found


@functools.lru_cache(maxsize=256)
def _loops(flow: Flow) -> dict[int, frozenset[int]]:
    """The natural loops, by their heads. A backward jump is no proof of one: handlers lie at the end, and jump back."""
    before = _predecessors(flow)
    loops = {}
    targets = {to for index, node in enumerate(flow.nodes) for to in _all_successors(node) if to <= index}
    reachable = _reached([0], lambda index: _all_successors(flow.nodes[index]))
    for head in targets:
        outside = _reached([0], lambda index: _all_successors(flow.nodes[index]), without=head)
        if latches := [index for index in before[head] if index in reachable and index not in outside]:
            body = (_reached(latches, before.__getitem__, without=head) & reachable) | {head}
            loops[flow.index(flow.offsets[head])] = body
    return loops


def _reached(starts: Iterable[int], step: Callable[[int], Iterable[int]], without: int = -1) -> frozenset[int]:
    found: set[int] = set()
    waiting = list(starts)
    while waiting:
        if (index := waiting.pop()) != without and index not in found:
            found.add(index)
            waiting.extend(step(index))
    return frozenset(found)
