"""The types and parsers of the values in the store: process IDs, decisions, membership lists, votes, heartbeats.

Everything from the store is parsed here, strictly and with bounds. Anything else is a `CorruptStoreError` that names
the key and the value. Each encoding is canonical: `encode(parse(text)) == text`, so that compare_set can compare text.
"""

import hashlib
import re
from typing import Literal, NamedTuple

from coxless.errors import CorruptStoreError
from coxless.protocol import keys

Flag = Literal["o", "f", "j"]
"""A rank's vote at a barrier. o: its step worked. f: its step failed, but it holds the model state. j: it does not hold
the model state."""

MOST_RANKS = 1_000_000
LONGEST_PUBLISHED = 64 * 1024
"""The longest text that may be published, in characters."""
_RANK = r"(?:0|[1-9][0-9]{0,5})"  # less than MOST_RANKS
_NUMBER = r"(?:0|[1-9][0-9]{0,17})"  # 64 bits, in any store
_MEMBER = rf"({_RANK})\.({_NUMBER})-([0-9a-f]{{1,16}})"
_EPOCH = r"(?:0|[1-9][0-9]{0,17}-[0-9a-f]{12})"
_member = re.compile(_MEMBER)
_listed = re.compile(rf"{_MEMBER}\.([hj]),")
_signature = re.compile(rf"{_MEMBER}\.([ofj]),")
_record = re.compile(rf"c1 ([0-9a-f]{{1,16}}) ({_NUMBER}) ({_EPOCH}) ([01]) ([01]) (-|{_MEMBER})")
_beat = re.compile(rf"({_NUMBER}) ({_NUMBER}) ({_NUMBER}\.[0-9]{{3}})")


def flag_of(ok: bool, *, holds: bool) -> Flag:
    """Encode a rank's vote: "o" if its step succeeded, else "f" if it still holds the model state, else "j"."""
    return "o" if ok else "f" if holds else "j"


class Member(NamedTuple):
    """The identity of one process of a rank. A restart keeps the rank, and gets a new *incarnation*.

    The incarnation is a number, from a counter in the store, and a random nonce. The nonce keeps it unique even when
    the store has lost the counter. Members of one rank are ordered by age, the newest last.
    """

    rank: int
    number: int
    nonce: str

    @property
    def incarnation(self) -> str:
        """The ID that tells this process from other processes of the same rank: its start number and a random nonce.

        An example is "2-9f3a1c2e".
        """
        return f"{self.number}-{self.nonce}"

    def __str__(self) -> str:
        return f"{self.rank}.{self.number}-{self.nonce}"

    def replaces(self, other: Member) -> bool:
        """Return whether this is a newer process of the same rank as `other`."""
        return self.rank == other.rank and self[1:] > other[1:]


class Listed(NamedTuple):
    """One entry of a membership list: a process, and whether it holds the model state when the list takes effect."""

    member: Member
    holds: bool


class Signature(NamedTuple):
    """A process's ID and its vote on a step, as it appends them to the barrier's list of arrivals in the store."""

    member: Member
    flag: Flag

    def __str__(self) -> str:
        return f"{self.member}.{self.flag},"


class Record(NamedTuple):
    """The ranks' agreement on one iteration, as the store holds it: its number, its members, and who proposed it.

    `epoch` is the ID of the membership list. `committed` says whether the previous iteration's update is to be applied.
    `attention` is set when a rank's step has failed or a rank wants to join, and makes all ranks read the votes before
    the next iteration. `generation` is a random ID, chosen when the store key is created.
    """

    generation: str
    iteration: int
    epoch: str
    committed: bool
    attention: bool
    winner: Member | None

    def __str__(self) -> str:
        winner = "-" if self.winner is None else self.winner
        return f"c1 {self.generation} {self.iteration} {self.epoch} {self.committed:d} {self.attention:d} {winner}"

    def same_decision(self, other: Record) -> bool:
        """Return whether both records describe the same agreed iteration: all fields but `attention` are equal.

        `attention`, a flag that asks all ranks to read the votes, is the only field that may change after the
        agreement.
        """
        return self._replace(attention=other.attention) == other


class Beat(NamedTuple):
    """A heartbeat: its sequence number, the iteration that the rank is in, and the sender's wall clock in seconds.

    The wall clock is only for display: failure detection does not use it.
    """

    number: int
    iteration: int
    wall_clock: float

    def __str__(self) -> str:
        return f"{self.number} {self.iteration} {self.wall_clock:.3f}"


NO_EPOCH = "0"
"""The epoch of the register's first record (`genesis`), which has no members."""

DEAD = "dead"
LEFT = "left"


def genesis(generation: str) -> Record:
    """Return the decision with which a new job's store begins: iteration 0, without members.

    `generation` is a random ID for the new store key. The `attention` flag is set, which makes the ranks read who has
    asked to join.
    """
    return Record(generation, 0, NO_EPOCH, committed=False, attention=True, winner=None)


def corrupt(key: str, value: str | bytes, wanted: str) -> CorruptStoreError:
    """Build the error for a store key whose value is malformed, as if another program had written it.

    `wanted` says what was expected, such as "a heartbeat". The message shows the beginning of the value, escaped.
    """
    shown = repr(value) if len(value) <= 120 else f"{value[:100]!r}... ({len(value)} in all)"
    return CorruptStoreError(
        f"the store's key {key!r} holds {shown}, which is not {wanted}: is another program using this store?"
    )


def parse_record(text: str) -> Record:
    """Parse the store's record of the latest agreed iteration. Raises CorruptStoreError if it is invalid."""
    match = _record.fullmatch(text)
    if match is None:
        raise corrupt(keys.REGISTER, text, "a coxless record")
    generation, iteration, epoch, committed, attention, winner, rank, number, nonce = match.groups()
    undecided = (epoch == NO_EPOCH, winner == "-", committed == "0")
    # Each field is well-formed. Together they have to be genesis, or something that was decided.
    if (not all(undecided) if iteration == "0" else any(undecided[:2])) or epoch_start(epoch) > int(iteration):
        raise corrupt(keys.REGISTER, text, "the record of a decision")
    return Record(
        generation,
        int(iteration),
        epoch,
        committed == "1",
        attention == "1",
        None if winner == "-" else Member(int(rank), int(number), nonce),
    )


def parse_member(text: str) -> Member:
    """Parse a process ID of the form `rank.number-nonce`, such as "2.1-9f3a1c2e". Raises ValueError if malformed."""
    match = _member.fullmatch(text)
    if match is None:
        raise ValueError(f"{text[:100]!r} is not a member: expected rank.number-nonce, such as 2.1-9f3a1c2e")
    rank, number, nonce = match.groups()
    return Member(int(rank), int(number), nonce)


def encode_members(members: tuple[Listed, ...]) -> str:
    """Encode a membership list as the text that the store holds."""
    return "".join(f"{member}.{'h' if holds else 'j'}," for member, holds in members)


def epoch_of(iteration: int, encoded_members: str) -> str:
    """Return the ID of a membership list: the iteration at which it takes effect, and a hash of its text.

    The list is stored under this ID. Because of the hash, ranks that write under the same ID write the same bytes, and
    a proposal always refers to the list that it was made with, even if its reply was lost (property S1 of
    docs/guarantees.md).
    """
    return f"{iteration}-{hashlib.sha256(encoded_members.encode()).hexdigest()[:12]}"


def epoch_start(epoch: str) -> int:
    """Return the iteration at which a membership list took effect. `epoch` is the list's ID, `iteration-hash`."""
    return int(epoch.partition("-")[0])


def parse_members(epoch: str, text: str) -> tuple[Listed, ...]:
    """Parse a membership list from the store. `epoch` is the list's ID, which contains a hash of its text.

    Raises CorruptStoreError if the text is malformed, or does not match the hash.
    """
    key = keys.members(epoch)
    listed = tuple(
        Listed(Member(int(rank), int(number), nonce), holds == "h")
        for rank, number, nonce, holds in _parse_all(_listed, key, text, "a membership list")
    )
    ranks = [member.rank for member, _ in listed]
    if not listed or ranks != sorted(set(ranks)) or epoch_of(epoch_start(epoch), text) != epoch:
        raise corrupt(key, text, "the membership list that this epoch names")
    return listed


def parse_signatures(iteration: int, text: str) -> tuple[Signature, ...]:
    """Parse the votes at an iteration's barrier, in the order in which they were appended. Duplicates are kept."""
    key = keys.arrived(iteration)
    return tuple(
        Signature(Member(int(rank), int(number), nonce), flag)  # type: ignore[arg-type]  # the pattern admits only flags
        for rank, number, nonce, flag in _parse_all(_signature, key, text, "a list of arrivals")
    )


def _parse_all(pattern: re.Pattern[str], key: str, text: str, wanted: str) -> list[tuple[str, ...]]:
    position, rows = 0, []
    while position < len(text):
        match = pattern.match(text, position)
        if match is None:
            raise corrupt(key, text[position:], wanted)
        rows.append(match.groups())
        position = match.end()
    return rows


def parse_counter(key: str, text: str) -> int:
    """Parse the value of a counter in the store. Raises CorruptStoreError, which names `key`, if it is no number."""
    if re.fullmatch(_NUMBER, text) is None:
        raise corrupt(key, text, "a count")
    return int(text)


def published_text(name: str, value: str) -> tuple[str, str]:
    """Validate a text that a rank wants to share with the others under `name`, and return its store key and the text.

    Raises ValueError if the name or the text is too long or not ASCII, or if the name is empty or not printable.
    """
    if not name.isascii() or not name.isprintable() or not 0 < len(name) <= 200:
        raise ValueError(f"{name[:60]!r} is not a name to publish under: it has 1 to 200 printable ASCII characters")
    if not value.isascii() or len(value) > LONGEST_PUBLISHED:
        raise ValueError(
            f"what is published is ASCII text of at most {LONGEST_PUBLISHED} characters, not {value[:60]!r}"
        )
    return keys.published(name), value


def parse_published(key: str, text: str) -> str:
    """Return, unchanged, a text that a rank has shared under the store key `key`, after checking its length.

    Raises CorruptStoreError if it is too long.
    """
    if len(text) > LONGEST_PUBLISHED:
        raise corrupt(key, text, f"a text of at most {LONGEST_PUBLISHED} characters")
    return text


def parse_heartbeat(key: str, text: str) -> Beat | Literal["dead", "left"]:
    """Parse the value of a heartbeat key: a heartbeat, "left" or "dead". Raises CorruptStoreError for any other.

    A process writes "left" when it leaves the job. Its launcher writes "dead" when it has died.
    """
    if text in (DEAD, LEFT):
        return text  # type: ignore[return-value]  # mypy does not narrow str to the literals
    match = _beat.fullmatch(text)
    if match is None:
        raise corrupt(key, text, "a heartbeat")
    number, iteration, wall_clock = match.groups()
    return Beat(int(number), int(iteration), float(wall_clock))
