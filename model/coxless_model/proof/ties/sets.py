"""Python's tuples, sets and dictionaries of members, for any number of members.

A collection is a few formulas about one unknown member. So it has no first or fortieth element, and its size is
compared with nothing but another size. On values the model uses Python's own collections.
"""

import operator
from collections.abc import Callable, Iterator
from typing import Any

import z3

from coxless_model.proof.logic import EPOCH, MEMBER, RANK, And, Formula, Implies, Not, Or, Value, equal, symbolic
from coxless_model.proof.scripts import CHOICE
from coxless_model.proof.ties.symbols import Opaque, Outside, Path, Refused, Symbol, described, plain
from coxless_model.spec import values
from coxless_model.spec.values import Listed, Signature

Entries = list[tuple[Formula, Any]]
"""What a collection holds of one member: under which condition, and the element."""
FLAGS = ("o", "f", "j")
PICKED = [z3.Const(f"picked{place}", MEMBER) for place in range(2)]
"""What `next` and `max` return."""
LAST = [z3.Function(f"last{place}", RANK, MEMBER) for place in range(2)]
"""What a dictionary holds for a rank."""
_UNKNOWN = z3.Const("unknown", MEMBER)


# --- Elements: symbols and constants, and tuples of them --------------------------------------------------------------


def _put(thing: Any, old: Value, new: Value) -> Any:
    """A formula or an element, with one member in the place of another."""
    if isinstance(thing, Symbol):
        return type(thing)(thing.path, _put(thing.term, old, new))
    if isinstance(thing, tuple):
        return tuple.__new__(type(thing), [_put(part, old, new) for part in thing])
    if symbolic(thing):
        return z3.substitute(thing, (old, new))
    if thing is None or isinstance(thing, str | int):
        return thing
    raise Refused(f"it keeps {described(thing)} for each member")


def _same(one: Any, other: Any) -> Formula:
    if isinstance(one, Symbol) or isinstance(other, Symbol):
        return one.equals(other) if isinstance(one, Symbol) else other.equals(one)
    if isinstance(one, tuple) and isinstance(other, tuple):
        return len(one) == len(other) and And(*map(_same, one, other, strict=False))
    return bool(one == other)


def _member_of(element: Any) -> Value | None:
    """The member that an element is, or begins with."""
    first = element[0] if isinstance(element, tuple) and element else element
    return first.term if isinstance(first, Symbol) and first.is_a(MEMBER) else None


def _is(member: Value | None, other: Value) -> bool:
    return member is not None and member.eq(other)


def every(body: Callable[[Value], Formula], quantifier: Callable[..., Formula] = z3.ForAll) -> Formula:
    """For every member."""
    with _Variable() as m:
        formula = body(m)
        return quantifier([m], formula) if symbolic(formula) else formula


def some(body: Callable[[Value], Formula]) -> Formula:
    return every(body, z3.Exists)


class _Variable:
    """A member that differs from those of the loops and quantifiers around it."""

    depth = 0

    def __enter__(self) -> Value:
        _Variable.depth += 1
        return z3.Const(f"each{_Variable.depth}", MEMBER)

    def __exit__(self, *_: object) -> None:
        _Variable.depth -= 1


# --- Collections ------------------------------------------------------------------------------------------------------


class Many(Opaque):
    """A tuple, a list or a set, in an unknown order."""

    what = "a list of members"

    def __init__(self, path: Path, entries: Callable[[Value], Entries], *, once: bool, ordered: bool = False) -> None:
        """once: it has at most one element for a member. ordered: its elements are members, in ascending order."""
        self.path, self.once, self.ordered = path, once, ordered
        with _Variable() as m:
            self._entries = [_put(entry, m, _UNKNOWN) for entry in entries(m) if entry[0] is not False]

    def at(self, m: Value) -> Entries:
        return [_put(entry, _UNKNOWN, m) for entry in self._entries]

    def has(self, m: Value) -> Formula:
        """It has an element for this member."""
        return Or(*(_put(condition, _UNKNOWN, m) for condition, _ in self._entries))

    def holds(self, element: Any) -> Formula:
        m = _member_of(element)
        if m is None or not all(_is(_member_of(each), _UNKNOWN) for _, each in self._entries):
            raise Refused(f"it searches a list for {described(element)}")
        return Or(*(And(condition, _same(each, element)) for condition, each in self.at(m)))

    def members_only(self, doing: str) -> Many:
        if not all(isinstance(each, Symbol) and _is(_member_of(each), _UNKNOWN) for _, each in self._entries):
            raise Refused(f"it {doing} something else than members")
        return self

    def as_set(self, doing: str) -> Many:
        """Each of its members once."""
        self.members_only(doing)
        return members(self.path, self.has)

    def mapped(self, body: Callable[[Any], list[Any]]) -> Many:
        """A comprehension. The body gives no element or one, and is run for an unknown member."""
        errors: dict[str, list[Formula]] = {}

        def tried(element: Any) -> list[Any] | Exception:
            try:
                return body(element)
            except (Outside, AssertionError) as error:
                return error

        def entries(m: Value) -> Entries:
            found: Entries = []
            for there, element in self.at(m):
                for condition, result in self.path.cases(lambda element=element: tried(element)):  # type: ignore[misc]
                    if isinstance(result, Exception):
                        errors.setdefault(failure(result), []).append(z3.Exists([m], _term(And(there, condition))))
                    else:
                        found += [(And(there, condition), each) for each in result]
            return _merged(found)

        found = Many(self.path, entries, once=self.once)
        for error, conditions in errors.items():
            if self.path.branch(Or(*conditions)):
                raise Outside(error)
        return found

    def __bool__(self) -> bool:
        return self.path.branch(some(self.has))

    def __contains__(self, element: Any) -> bool:
        return self.path.branch(self.holds(element))

    def __eq__(self, other: object) -> bool:
        """A reply is compared with PROBE."""
        return False if isinstance(other, str) else bool(super().__eq__(other))

    __hash__ = Opaque.__hash__


def _term(formula: Formula) -> Formula:
    return formula if symbolic(formula) else z3.BoolVal(formula)


def _merged(entries: Entries) -> Entries:
    """One entry for each element."""

    def name(element: Any) -> Any:
        if isinstance(element, tuple):
            return (type(element), *map(name, element))
        return (Symbol, element.term.get_id()) if isinstance(element, Symbol) else (type(element), element)

    found: dict[Any, Entries] = {}
    for entry in entries:
        found.setdefault(name(entry[1]), []).append(entry)
    return [(Or(*(condition for condition, _ in those)), those[0][1]) for those in found.values()]


def failure(error: Exception) -> str:
    return "a failed assertion" if isinstance(error, AssertionError) else str(error)


def members(path: Path, among: Callable[[Value], Formula]) -> Many:
    return Many(path, lambda m: [(among(m), Symbol(path, m))], once=True)


def signatures(path: Path, signed: Callable[[Value, str], Formula]) -> Many:
    return Many(path, lambda m: [(signed(m, flag), Signature(symbol(path, m), flag)) for flag in FLAGS], once=False)


class List(Many):
    """The members of an epoch."""

    def __init__(self, epoch: Symbol) -> None:
        path, s, self.of = epoch.path, epoch.path.state, epoch

        def entries(m: Value) -> Entries:
            return [(s.listed(epoch.term, m), Listed(symbol(path, m), symbol(path, s.listed_holder(epoch.term, m))))]

        super().__init__(path, entries, once=True)


class Epoch(Symbol):
    @property
    def members(self) -> List:
        return List(self)


def symbol(path: Path, term: Value) -> Any:
    return (Epoch if term.sort().eq(EPOCH) else Symbol)(path, term)


def _sizes(compare: Callable[[Any, Any], Any]) -> Callable[[Size, Any], bool]:
    def compared(self: Size, other: Any) -> bool:
        if not isinstance(other, Size):
            raise Refused(f"it compares a size with {described(other)}")
        return self.path.branch(compare(self.term, other.term))

    return compared


class Size(Opaque):
    """The length of a list, the number of ranks, or `min_ranks`."""

    what = "a size"

    def __init__(self, path: Path, term: Value, of: Many | None = None) -> None:
        self.path, self.term, self.of = path, term, of

    __eq__, __lt__, __le__, __gt__, __ge__ = map(_sizes, (equal, operator.lt, operator.le, operator.gt, operator.ge))
    __hash__ = Opaque.__hash__


class ByMember(Opaque):
    """A dictionary whose keys are members."""

    what = "a dictionary of members"

    def __init__(self, items: Many) -> None:
        self.path, self.pairs = items.path, items

    def __getitem__(self, member: Any) -> Any:
        if not isinstance(member, Symbol) or not member.is_a(MEMBER):
            raise Refused(f"it looks up {described(member)} in {self.what}")
        for condition, (_, value) in self.pairs.at(member.term):
            if self.path.branch(condition):
                return value
        raise Outside("a missing key")

    def __contains__(self, member: Any) -> bool:
        return member in members(self.path, self.pairs.has)

    def get(self, member: Any, default: Any = None) -> Any:
        """It may be an empty dictionary of ranks."""
        return default if self.pairs.has(_UNKNOWN) is False or member not in self else self[member]

    def values(self) -> Many:
        return self.pairs.mapped(lambda item: [item[1]])

    def __or__(self, other: Any) -> ByMember:
        if not isinstance(other, ByMember):
            raise Refused(f"it joins {self.what} and {described(other)}")
        mine, theirs = self.pairs, other.pairs

        def entries(m: Value) -> Entries:
            return _merged([*theirs.at(m), *((And(there, Not(theirs.has(m))), item) for there, item in mine.at(m))])

        return ByMember(Many(self.path, entries, once=True))

    def __ror__(self, other: Any) -> ByMember:
        return self if type(other) is dict and not other else self | Opaque("a constant")


class ByRank(Opaque):
    """`{member.rank: member for member in sorted(...)}`: the last of each rank stays, which is the newest."""

    what = "a dictionary of ranks"

    def __init__(self, given: Many) -> None:
        path, s = given.path, given.path.state
        self.path, self.given, self.last = path, given, LAST[path.use("the newest of each rank", len(LAST))]

        def newest(m: Value) -> Formula:
            return And(self._has(s.rank(m)), s.number(self.last(s.rank(m))) >= s.number(m))

        path.assume(every(lambda m: Implies(given.has(m), newest(m))))  # a finite set has a greatest element

    def _has(self, rank: Value) -> Formula:
        return And(self.given.has(self.last(rank)), equal(self.path.state.rank(self.last(rank)), rank))

    def get(self, rank: Any, default: Any = None) -> Any:
        if not isinstance(rank, Symbol) or not rank.is_a(RANK):
            raise Refused(f"it looks up {described(rank)} in {self.what}")
        return Symbol(self.path, self.last(rank.term)) if self.path.branch(self._has(rank.term)) else default

    def values(self) -> Many:
        rank = self.path.state.rank
        return members(self.path, lambda m: And(self.given.has(m), equal(m, self.last(rank(m)))))


class Keys(Opaque):
    """`dict.fromkeys` of a queue. It keeps a key that is there twice, which does no harm."""

    what = "a queue"

    def __init__(self, them: tuple[Any, ...]) -> None:
        self.them = them


# --- Python's functions -----------------------------------------------------------------------------------------------


class Builtins:
    """What the step functions find under the names of Python's own functions, on one path."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def many(self, them: Any) -> Many:
        if isinstance(them, Many):
            return them
        if isinstance(them, ByMember):
            return members(self.path, them.pairs.has)
        if type(them) is tuple and not them:
            return Many(self.path, lambda m: [], once=True)
        raise Refused(f"it takes {described(them)} for a list of members")

    def generated(self, them: Any, body: Callable[[Any], list[Any]]) -> Any:
        if type(them) is tuple:
            return tuple(each for element in them for each in body(element))
        return self.many(them).mapped(body)

    def listed(self, them: Any, body: Callable[[Any], list[Any]]) -> Many:
        return self.many(them).mapped(body)

    def dictionary(self, them: Any, body: Callable[[Any], list[Any]]) -> ByMember | ByRank:
        given, s = self.many(them), self.path.state
        items = given.mapped(body)
        with _Variable() as m:
            pairs = [(plain(key), value) for _, (key, value) in items.at(m)]
            if given.once and all(symbolic(key) and key.eq(m) for key, _ in pairs):
                return ByMember(items)
            ranks = all(symbolic(key) and key.eq(s.rank(m)) for key, _ in pairs)
            if given.ordered and ranks and all(isinstance(each, Symbol) and each.term.eq(m) for _, each in pairs):
                return ByRank(members(self.path, items.has))
        raise Refused("it makes a dictionary whose values depend on the order of a list")

    def fromkeys(self, them: Any, value: Any = None) -> ByMember | Keys:
        if type(them) is tuple and them:
            return Keys(them)
        return ByMember(self.many(them).as_set("makes keys of").mapped(lambda member: [(member, value)]))

    def joined(self, *parts: Any) -> Any:
        """`(*some, one)`."""
        if all(type(part) is tuple for part in parts):
            return sum(parts, ())

        def entries(m: Value) -> Iterator[tuple[Formula, Any]]:
            for part in parts:
                if type(part) is tuple:
                    yield from ((Symbol(self.path, m).equals(each), Symbol(self.path, m)) for each in part)
                else:
                    yield from self.many(part).at(m)

        return Many(self.path, lambda m: list(entries(m)), once=False)

    def tuple_(self, them: Any) -> Any:
        if isinstance(them, Keys):
            return them.them
        if type(them) is tuple:
            return them
        found = self.many(them)
        return () if found.has(_UNKNOWN) is False else found

    def frozenset_(self, them: Any) -> Many:
        found = self.many(them)
        distinct = all(_is(_member_of(each), _UNKNOWN) for _, each in found.at(_UNKNOWN))
        return Many(self.path, found.at, once=found.once and distinct)

    def sorted_(self, them: Any) -> Many:
        found = self.many(them).members_only("sorts")
        return Many(self.path, found.at, once=found.once, ordered=True)

    def any_(self, them: Any) -> bool:
        return bool(self.listed(them, lambda each: [True] if each else []))

    def all_(self, them: Any) -> bool:
        return not self.listed(them, lambda each: [] if each else [True])

    def next_(self, them: Any, default: Any) -> Any:
        """The first element may be any of them."""
        found = self.many(them)
        if not found:
            return default
        entries = found.at(PICKED[self.path.use("one element of a list", len(PICKED))])
        there, element = next((each for each in entries[:-1] if self.path.either()), entries[-1])
        self.path.assume(there)
        return element

    def max_(self, them: Any, *, default: Any) -> Any:
        found, s = self.many(them).as_set("takes the greatest of"), self.path.state
        greatest = self.next_(found, None)
        if greatest is None:
            return default
        self.path.assume(every(lambda m: Implies(found.has(m), Not(s.newer(m, greatest.term)))))
        return greatest

    def len_(self, them: Any) -> Size:
        if isinstance(them, List):
            return Size(self.path, self.path.state.size(them.of.term), them)
        return Size(self.path, self.path.state.size(self._named(self.many(them))))

    def _named(self, them: Many) -> Value:
        """The epoch that lists these members. Each list has a name, and a step of the proof chooses one name."""
        s, epoch = self.path.state, CHOICE.epoch
        if not them.once:
            raise Refused("it counts or proposes a list in which a member may be twice")
        same = every(lambda m: equal(s.listed(epoch, m), them.has(m)))
        if "a new list" not in self.path.used:
            self.path.use("a new list", 1)
            self.path.assume(same)
            self.path.assume(every(lambda m: Implies(s.listed(epoch, m), _seated(s, epoch, m))))
        elif not self.path.branch(same):
            raise Outside("a second list")
        return epoch

    def epoch(self, since: Any, listed: Any) -> Any:
        if type(since) is int and type(listed) is tuple and not listed:
            return values.Epoch(since, ())
        self.path.use("a new epoch", 1)
        them, s = self.many(listed), self.path.state
        epoch = self._named(them)

        def holders(m: Value) -> Iterator[Formula]:
            for there, each in them.at(m):
                if type(each) is not Listed or not _is(_member_of(each), m):
                    raise Refused("it makes an epoch of something else than the members of a list")
                yield Implies(there, Symbol(self.path, s.listed_holder(epoch, m)).equals(each.holds))

        self.path.assume(And(Symbol(self.path, s.since(epoch)).equals(since), every(lambda m: And(*holders(m)))))
        return Epoch(self.path, epoch)


def _seated(s: Any, epoch: Value, m: Value) -> Formula:
    """What `seat` means: a member that the list has for the rank."""
    seat = s.seat(epoch, s.rank(m))
    return And(s.listed(epoch, seat), equal(s.rank(seat), s.rank(m)))
