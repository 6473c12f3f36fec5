"""On the host: which voters the next term has to have, from what the crew and the spares write to its store."""

import time

from coxless.launcher.failover import board
from coxless.launcher.failover.access import Board
from coxless.launcher.failover.board import Application, Offer
from coxless.launcher.failover.terms import Peer, Successor, Term, with_spare


class Admissions:
    """One thread uses it."""

    def __init__(self, timeout: float) -> None:
        """timeout: the seconds of silence after which a spare loses its vote."""
        self._timeout = timeout
        self._offer: Offer | None = None
        self._offered_at = 0.0

    def due(self, store: Board, term: Term) -> Successor | None:
        """The successor that this term needs, if any. Raises as `Board` does."""
        asked, roster, old_spare = store.get(Application, board.CREW), term.roster, term.spare
        voters = {each.member: each for each in term.voters if each != old_spare}
        if asked is not None and asked.job == term.job and term.needs_successor(asked.roster, asked.nonces):
            known = {each.nonce: each for each in term.voters}
            # A launcher that was given the store by --store has no acceptor, and so no vote.
            peers = (known.get(nonce) or store.get(Peer, board.PEER.format(nonce)) for nonce in asked.nonces)
            voters = {each.member: each for each in peers if each}
            voters.setdefault(term.host, term.peer(term.host)._replace(ranks=0, nonce=""))
            if term.needs_successor(asked.roster):
                roster = asked.roster._replace(owner=asked.roster.owner or roster.owner)
        spare = None if roster.owner else self._spare(store)
        # Only the spare that votes renews its offer, so that of another one is from before this term.
        wanted = with_spare(tuple(voters.values()), spare and (old_spare or spare))
        is_new = roster.digest and (roster, wanted) != (term.roster, term.voters)
        return Successor(term, roster, wanted) if is_new else None

    def _spare(self, store: Board) -> Peer | None:
        if (offer := store.get(Offer, board.SPARE)) != self._offer:
            self._offer, self._offered_at = offer, time.monotonic()
        return offer.peer if offer and time.monotonic() - self._offered_at < self._timeout else None
