"""A member that stands for several processes: one host in a crew of hosts (`coxless.hosts`).

Both crews are taken for what S1 to S8 promise. A round of the host's own crew is one atomic decision. The crew of hosts
answers the leader with any decision that its vote allows. What is left to check is how a host joins the two.

A rank may be lost at any time: it crashes and is started again, or is left behind and comes back. It may miss the
decision, because a connection breaks or the host's store loses its data. There is no bound on faults or iterations.

A job may shard its model over the ranks of each host. Each rank then has collectives of its own with the other hosts,
which can fail, or give NaN, for one shard alone. The ranks agree on the outcome before the loop body, and after it.
"""

from collections.abc import Hashable, Iterator, Mapping
from typing import Any, NamedTuple

from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State

PROTOCOL = "hosts"
PROPERTIES = {
    "H1": ("Each rank trains the iteration that was decided for its host.", "a rank trains without the decision"),
    "H2": ("An update commits only if the step worked on every rank.", "an update commits after a failed step"),
    "H3": ("A host holds the state only if each of its ranks does.", "a rank of a holder lacks the state"),
    "H4": ("After the restart of a rank, its whole host rejoins.", "a new rank trains, and its host has not rejoined"),
    "H5": (
        "The ranks of a sharded host enter the same loop bodies, and apply the same updates.",
        "the shards of a host part ways",
    ),
}
"""What each property asks for, and how it fails."""
GUARDS = {
    "all_ok": "H2",
    "all_hold": "H3",
    "resign": "H4",
    "confirm": "H1",
    "agree_on_body": "H5",
    "agree_on_update": "H5",
}
"""Each safety measure, and the property that breaks without it."""
ROUNDS = ("vote_ok", "vote_holds", "confirm", "resign")
"""The steps at which a rank waits for a round."""
APPLY, SKIP, FAILED = "apply", "skip", "failed"
"""What a shard makes of its averaged gradients: they are finite, they have NaN, or the average has failed."""


class Decision(NamedTuple):
    """What the crew of hosts has decided, as far as it concerns this host."""

    parity: int
    """Tells it from the decision before."""
    committed: bool = False
    holds: bool = False
    rejoined: bool = True


class Rank(NamedTuple):
    at: str = "resign"
    new: bool = True
    """It was not in the last round."""
    ok: bool = False
    holds: bool = False
    """Whether its last step has worked, and whether it has the model state."""
    vote: tuple[bool, bool] = (False, False)
    """What the rounds have made of that, for the whole host."""
    heard: Decision | None = None
    fresh: bool = True
    """It has taken part in no iteration yet."""
    update: str = ""
    """Of a shard that has run the loop body: APPLY, SKIP or FAILED."""


class Host(NamedTuple):
    ranks: tuple[Rank, ...]
    member: bool = False
    """The leader is a member of the crew of hosts."""
    decided: Decision = Decision(0)
    written: Decision | None = None
    """What the host's store holds for the present round."""
    sharded: bool = False

    def but(self, number: int, rank: Rank) -> Host:
        return self._replace(ranks=(*self.ranks[:number], rank, *self.ranks[number + 1 :]))


class Step(NamedTuple):
    name: str
    rank: int | None
    """None: all ranks take it together."""
    reply: object
    after: Host


def steps(host: Host, missing: str = "") -> Iterator[Step]:
    """All that can happen next. `missing`: the guard that a mutant lacks."""
    if all(rank.at in ROUNDS for rank in host.ranks):
        yield _round(host, missing)
    if host == Host((Rank(),) * len(host.ranks)):
        yield Step("shard", None, None, host._replace(sharded=True))
    if host.sharded:
        yield from _steps_of_shards(host, missing)
    for number, rank in enumerate(host.ranks):
        yield Step("lose", number, None, host.but(number, Rank())._replace(member=host.member and number > 0))
        if rank.at == "train" and not host.sharded:
            for ok, holds in ((True, True), (False, True), (False, False)):
                voting = Rank("vote_ok", new=False, ok=ok, holds=holds, fresh=False)
                yield Step("train", number, (ok, holds), host.but(number, voting))
        elif rank.at == "decide" and number == 0:
            for decision in _decisions(host, *rank.vote):
                after = host.but(0, rank._replace(at="share", heard=decision))
                yield Step("decide", 0, decision, after._replace(member=True, decided=decision))
        elif rank.at == "decide":
            yield Step("decide", number, None, host.but(number, rank._replace(at="share")))
        elif rank.at == "share":
            for heard in dict.fromkeys((rank.heard, rank.heard or host.written)):
                after = host.but(number, rank._replace(at="confirm", heard=heard))
                yield Step("share", number, heard, after._replace(written=heard) if number == 0 else after)


def _steps_of_shards(host: Host, missing: str) -> Iterator[Step]:
    """A shard meets those of the other hosts, runs the loop body, and averages. An agreement is one atomic step."""
    for number, rank in enumerate(host.ranks):
        if rank.at == "train":
            for ok in (True, False):
                met = Rank("met", new=False, ok=ok, holds=ok or host.decided.holds, fresh=False)
                yield Step("meet", number, ok, host.but(number, met))
        elif rank.at == "body":
            for update in (APPLY, SKIP, FAILED):
                yield Step("average", number, update, host.but(number, rank._replace(at="averaged", update=update)))
    places = {rank.at for rank in host.ranks}
    if places == {"met"}:
        every = all(rank.ok for rank in host.ranks)
        enters = [rank.ok if missing == "agree_on_body" else every for rank in host.ranks]
        after = (
            rank._replace(at="body" if ok else "vote_ok", ok=ok) for rank, ok in zip(host.ranks, enters, strict=True)
        )
        yield Step("agree", None, every, host._replace(ranks=tuple(after)))
    elif places == {"averaged"}:
        worst = max((rank.update for rank in host.ranks), key=(APPLY, SKIP, FAILED).index)
        updates = [rank.update if missing == "agree_on_update" else worst for rank in host.ranks]
        after = (
            rank._replace(at="vote_ok", ok=update != FAILED, update=update)
            for rank, update in zip(host.ranks, updates, strict=True)
        )
        yield Step("agree", None, worst, host._replace(ranks=tuple(after)))


def _decisions(host: Host, ok: bool, holds: bool) -> Iterator[Decision]:
    """The member joins, or was left behind; or it goes on, and the update counts at most if it voted so (S7, S8)."""
    parity = 1 - host.decided.parity
    yield Decision(parity)
    if host.member:
        yield from (Decision(parity, committed, holds, rejoined=False) for committed in sorted({False, ok}))


def _round(host: Host, missing: str) -> Step:
    ranks = host.ranks
    host = host._replace(written=None)
    if any(rank.new for rank in ranks):
        again = tuple(rank._replace(at="decide", new=False, vote=(False, False), heard=None) for rank in ranks)
        return Step("round", None, None, host._replace(ranks=again, member=host.member and missing == "resign"))
    (at,) = {rank.at for rank in ranks}  # all branch on the same rounds
    if at == "vote_ok":
        yes = all(rank.ok for rank in ranks[: 1 if missing == "all_ok" else None])
        after = (rank._replace(at="decide" if yes else "vote_holds", vote=(yes, yes)) for rank in ranks)
    elif at == "vote_holds":
        yes = all(rank.holds for rank in ranks[: 1 if missing == "all_hold" else None])
        after = (rank._replace(at="decide", vote=(False, yes)) for rank in ranks)
    else:
        yes = all(rank.heard for rank in ranks) or missing == "confirm"
        after = (rank._replace(at="train" if yes else "share") for rank in ranks)
    return Step("round", None, yes, host._replace(ranks=tuple(after)))


def broken(host: Host) -> Iterator[str]:
    """The properties that do not hold."""
    decided = host.decided
    stays_out = any(rank.at == "vote_ok" and not rank.update for rank in host.ranks)
    applied = {rank.update for rank in host.ranks if rank.at == "train" and decided.committed}
    if (stays_out and any(rank.at == "body" for rank in host.ranks)) or len(applied) > 1:
        yield "H5"
    for rank in host.ranks:
        if rank.at == "train":
            wrong = {
                "H1": rank.heard != decided,
                "H2": decided.committed and not rank.ok,
                "H3": decided.holds and not rank.holds,
                "H4": rank.fresh and not decided.rejoined,
            }
            yield from (name for name, so in wrong.items() if so)


def reachable(ranks: int, missing: str = "") -> set[Host]:
    """Every state of a host with so many ranks."""
    waiting = [Host((Rank(),) * ranks)]
    known = set(waiting)
    while waiting:
        new = {step.after for step in steps(waiting.pop(), missing)} - known
        known |= new
        waiting += new
    return known


class Shared(NamedTuple):
    host: Host


class Hosts(NamedTuple):
    """One host as a system for the checker. See `coxless_model.checker.system.System`."""

    ranks: int = 2
    missing: str = ""
    situations: tuple[Situation, ...] = ()
    goals: tuple[Goal, ...] = ()

    @property
    def name(self) -> str:
        return f"{PROTOCOL} without {self.missing}" if self.missing else PROTOCOL

    @property
    def configuration(self) -> Mapping[str, Any]:
        return {"protocol": PROTOCOL, "mutant": self.missing, "ranks": self.ranks}

    @property
    def invariants(self) -> tuple[Invariant, ...]:
        return tuple(_invariant(name, *words) for name, words in PROPERTIES.items())

    def initial(self) -> State:
        return State(Shared(Host((Rank(),) * self.ranks)), (None,))

    def fair(self, action: Action) -> Hashable | None:
        return None if action.name in ("lose", "shard") else action.rank

    def local_steps(self, rank: int, shared: Shared, local: None) -> tuple[()]:
        return ()

    def shared_steps(self, shared: Shared) -> Iterator[tuple[Action, Shared]]:
        for name, rank, reply, after in steps(shared.host, self.missing):
            yield Action(ENVIRONMENT if rank is None else rank, name, None, _in_words(reply)), Shared(after)

    def permute_shared(self, shared: Shared, perm: tuple[int, ...]) -> Shared:
        return shared

    def permute_local(self, local: None, perm: tuple[int, ...]) -> None:
        return local

    def permute_action(self, action: Action, perm: tuple[int, ...]) -> Action:
        return action


def _invariant(name: str, meaning: str, wrong: str) -> Invariant:
    def check(state: State) -> str | None:
        return wrong if name in broken(state.shared.host) else None

    check.__doc__ = meaning
    return Invariant(name, check)


def _in_words(reply: object) -> str | None:
    match reply:
        case Decision(rejoined=True):
            return "the host joins"
        case Decision(_, committed, holds):
            return f"the update {'commits' if committed else 'aborts'}, {'with' if holds else 'without'} the state"
        case (ok, holds):
            return f"the step {'works' if ok else 'fails'}, {'with' if holds else 'without'} the state"
        case str():
            return {APPLY: "finite", SKIP: "NaN", FAILED: "it fails"}[reply]
        case bool():
            return "yes" if reply else "no"
    return None
