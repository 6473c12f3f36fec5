"""One look at the store of a crew: everything that it says at about the same moment, parsed."""

import contextlib
import re
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from coxless.cli.crew_status.source import Reading
from coxless.errors import CoxlessError
from coxless.launcher import records
from coxless.launcher.placement import nodes
from coxless.protocol import keys
from coxless.protocol.notes import FINISHED, RAISED, REACHED, Eviction, HealthReport, ProcessNote, health_of, parse_as
from coxless.protocol.values import (
    Listed,
    Member,
    Record,
    Signature,
    parse_counter,
    parse_heartbeat,
    parse_member,
    parse_members,
    parse_record,
    parse_signatures,
)
from coxless.runtime.abandoned_ranks import restart_key
from coxless.runtime.housekeeping import replaced_of
from coxless.runtime.run_identity import parse_run, prefix_of

Read = Callable[[Iterable[str]], dict[str, str]]
"""Returns the values of those keys of the run that are there."""

_RANK = re.compile(r"(?:process_of_rank_|rank_|given_up_)([0-9]{1,6})(?:_incarnation)?")
_DOCTOR = "coxless_doctor/"
"""The keys of `coxless doctor` begin with this. Its crew is no job."""
SAVEPOINTS = records.STATUS
"""The name under which a launcher that keeps savepoints publishes its figures."""
_TOLD = (REACHED, FINISHED, RAISED, SAVEPOINTS)
"""What `coxless.training` and such a launcher publish."""
_ATTEMPTS = 5
"""A crew may move on between two questions, and delete or outdate what the first answer named. So many times a look
begins again."""
_OF_A_RANK: Mapping[str, Callable[[int], str]] = {
    "note": keys.process_note,
    "incarnation": keys.incarnation,
    "abandoned": keys.abandoned,
    "restart": restart_key,
    "eviction": keys.eviction,
    "health": lambda rank: keys.published(health_of(rank)),
    "storage": lambda rank: keys.published(f"training_storage_of_rank_{rank}"),
    "replaced": lambda rank: keys.published(replaced_of(rank)),
    "activity": lambda rank: keys.published(records.ACTIVITY.format(rank)),
}
"""The keys that each rank may have."""


class Look(NamedTuple):
    """What the store held."""

    keys: int | None
    """How many keys, of this crew and of others; None where the store cannot count them."""
    run: str | None = None
    """The run that uses the store; None: no crew has used it."""
    record: Record | None = None
    """The register; None: it is missing."""
    members: tuple[Listed, ...] = ()
    signatures: tuple[Signature, ...] = ()
    """Who has signed at the present barrier."""
    counted: int = 0
    """How many members were counted at the present barrier."""
    heartbeats: Mapping[Member, str] = frozendict()
    """What each process has written last, of those in the list and of others."""
    notes: Mapping[int, ProcessNote] = frozendict()
    """By rank."""
    abandoned: frozenset[int] = frozenset()
    """The ranks that their supervisor will not start again."""
    restarted: frozenset[str] = frozenset()
    """The members that have ended, and whose ranks their supervisor starts again."""
    told: Mapping[str, str] = frozendict()
    """What `coxless.training` or the launcher has published, by name."""
    evictions: Mapping[int, Eviction] = frozendict()
    """By rank, as the next three. Each is the last one that was written, and may be old."""
    health: Mapping[int, HealthReport] = frozendict()
    storage: Mapping[int, str] = frozendict()
    """What is wrong with the checkpoint folder; "": nothing."""
    replaced: Mapping[int, ProcessNote] = frozendict()
    """A process that was alive when a newer one took its rank."""
    activities: Mapping[int, str] = frozendict()
    """What each launcher with savepoints has published of its transfers, failed writes and findings."""
    lack_of_space: str | None = None
    """A sentence, if the store is full or nearly so."""
    spares: tuple[nodes.Launcher, ...] = ()
    """Also those that have died."""


def look_at(reading: Reading) -> Look:
    """Read the store.

    Raises:
        CorruptStoreError: A value that no member of a crew wrote.
        CoxlessError: Several crews share the store.
    """
    lack, names = reading.lack_of_space(), reading.names()
    look = _look_at(reading, names)
    # Launchers that were given no name do not know the one that the run has now.
    spares = [each for run in sorted({"", look.run or ""}) for each in _spares(reading, prefix_of(run), names or [])]
    return look._replace(lack_of_space=lack, spares=tuple(spares))


def _spares(reading: Reading, prefix: str, names: list[str]) -> list[nodes.Launcher]:
    stem = prefix + nodes.key_of(0).removesuffix("0")
    found = reading.values([name for name in names if name.startswith(stem)])
    size = next((each.nodes for each in map(nodes.Launcher.parse, found.values()) if each), 0)
    texts = nodes.spare_keys(lambda key: found.get(prefix + key), size).values()
    return [each for each in map(nodes.Launcher.parse, texts) if each]


def _look_at(reading: Reading, names: list[str] | None) -> Look:
    count = None if names is None else len(names)
    root = _root(names or ())
    run_key = root + keys.RUN
    run = reading.values([run_key]).get(run_key)
    if run is None:
        return Look(count)
    prefix = root + prefix_of(parse_run(run))
    inside = None if names is None else [name[len(prefix) :] for name in names if name.startswith(prefix)]

    def read(wanted: Iterable[str]) -> dict[str, str]:
        found = reading.values([prefix + key for key in wanted])
        return {key[len(prefix) :]: value for key, value in found.items()}

    look = None
    for _ in range(_ATTEMPTS):
        text = read([keys.REGISTER]).get(keys.REGISTER)
        if text is None:
            # After a store loss a launcher restores the register only at its next savepoint, but publishes at once.
            figures = read([keys.published(SAVEPOINTS)]).get(keys.published(SAVEPOINTS))
            if figures is None:
                return Look(count, run)
            return _with_processes(Look(count, run, told={SAVEPOINTS: figures}), read, inside)
        record = parse_record(text)
        k = record.iteration
        lists, signed, counts = keys.members(record.epoch), keys.arrived(k), (keys.count(k), keys.count(k) + keys.ADDED)
        found = read([lists, signed, *counts, *map(keys.published, _TOLD)])
        if k and lists not in found:
            continue
        members = parse_members(record.epoch, found[lists]) if k else ()
        signatures = parse_signatures(k, found.get(signed, ""))
        counted = next((parse_counter(key, found[key]) for key in counts if key in found), 0)
        told = {name: found[keys.published(name)] for name in _TOLD if keys.published(name) in found}
        look = _with_processes(Look(count, run, record, members, signatures, counted, told=told), read, inside)
        # A later note is of a rank that has joined since the register was read, and is missing in `members`.
        if all(note.first <= k for note in look.notes.values()):
            break
    if look is None:
        raise CoxlessError(f"run {run!r} moves on faster than its store can be read from here: try again")
    return look


def _root(names: Iterable[str]) -> str:
    """What the keys of the crew begin with: a crew may have been given a PrefixStore."""
    roots = sorted(name.removesuffix(keys.RUN) for name in names if name.endswith("/" + keys.RUN) or name == keys.RUN)
    roots = [root for root in roots if not root.startswith(_DOCTOR)]
    if len(roots) > 1 and "" not in roots:
        raise CoxlessError(f"{len(roots)} crews share this store, under {', '.join(map(repr, roots[:5]))}")
    return roots[0] if roots else ""


def _with_processes(look: Look, read: Read, names: list[str] | None) -> Look:
    """Add what the store says of each process. `names`: the keys of the run, if they are known."""
    members = {member for member, _ in (*look.members, *look.signatures)}
    ranks = {member.rank for member in members}
    for name in names or ():
        if name.startswith(keys.heartbeat("")):
            with contextlib.suppress(ValueError):  # another program's key
                members.add(parse_member(name.removeprefix(keys.heartbeat(""))))
        elif match := _RANK.fullmatch(name):
            ranks.add(int(match[1]))
    wanted = {*map(keys.heartbeat, members), *(key(rank) for rank in ranks for key in _OF_A_RANK.values())}
    found = read(wanted if names is None else wanted & set(names))
    heartbeats = {each: found[keys.heartbeat(each)] for each in sorted(members) if keys.heartbeat(each) in found}
    texts = {
        what: {rank: found[key(rank)] for rank in sorted(ranks) if key(rank) in found}
        for what, key in _OF_A_RANK.items()
    }
    for member, text in heartbeats.items():  # these raise an error that names a corrupt key
        parse_heartbeat(keys.heartbeat(member), text)
    for rank, text in texts["incarnation"].items():
        parse_counter(keys.incarnation(rank), text)
    return look._replace(
        heartbeats=heartbeats,
        notes=_parsed(ProcessNote, texts["note"]),
        abandoned=frozenset(rank for rank, n in texts["abandoned"].items() if n == texts["incarnation"].get(rank, "0")),
        restarted=frozenset(texts["restart"].values()),
        evictions=_parsed(Eviction, texts["eviction"]),
        health=_parsed(HealthReport, texts["health"]),
        storage=texts["storage"],
        replaced=_parsed(ProcessNote, texts["replaced"]),
        activities=texts["activity"],
    )


def _parsed[Note: (ProcessNote, Eviction, HealthReport)](kind: type[Note], texts: dict[int, str]) -> dict[int, Note]:
    return {rank: note for rank, text in texts.items() if (note := parse_as(kind, text))}
