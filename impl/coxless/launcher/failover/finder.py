"""How a newcomer comes to a job whose store is not at the address on its line."""

import logging
from collections.abc import Callable, Iterable
from contextlib import suppress

from coxless.launcher import identity
from coxless.launcher.auth_token import TokenMismatchError
from coxless.launcher.failover.discovery import ask_member
from coxless.launcher.failover.election import Role
from coxless.launcher.failover.terms import Peer, Term
from coxless.launcher.failover.voter import Voter
from coxless.launcher.peers import call_all
from coxless.launcher.wire import OtherReleaseError
from coxless.stores.address import TcpAddress

logger = logging.getLogger(__name__)

_ASKED = 8
"""So many voters of a term in the folder are called."""


class Finder:
    """Each search blocks, and returns the term of a running job that would admit this launcher, or None."""

    def __init__(
        self,
        voter: Voter,
        endpoint: TcpAddress,
        run: str,
        line: identity.Line,
        refused: Callable[[TokenMismatchError], None],
    ) -> None:
        """refused: called when a job of this run has another token."""
        self._refused = refused
        self.refusal = ""
        """Why the last job that has answered is not this launcher's."""
        self.is_awaited = False
        """Whether a member of the job has answered lately, although the voters of its term may not."""
        self._known: tuple[Peer, ...] = ()
        self._has_named_release = False
        self._voter, self._endpoint, self._run, self._line = voter, endpoint, run, line

    def through_peers(self, peers: Iterable[Peer]) -> Term | None:
        """Call these launchers."""
        found: list[Term] = []

        def ask(peer: Peer) -> None:
            try:
                acceptor, standing = self._voter.ask(peer)
            except TokenMismatchError as error:
                self.refusal = str(error)
                if error.run == self._run:
                    self._refused(error)
                return
            except OtherReleaseError as error:  # it may be of another run, so this launcher does not end
                self.refusal = str(error)
                if not self._has_named_release:
                    self._has_named_release = True
                    logger.warning("%s", error)
                return
            if standing.role is not Role.BYSTANDER:
                why = "it has another --run-id" * (standing.run != self._run)
                if why := why or identity.refusal(standing.identity, self._line):
                    self.refusal = f"the job on {peer.host} does not admit this launcher: {why}"
                else:
                    found.append(acceptor.term)
                    self.remember([peer])
                    self.is_awaited = True

        with suppress(OSError):
            call_all(list(peers), ask)
        return max(found, key=lambda each: each.position, default=None)

    def remember(self, peers: Iterable[Peer]) -> None:
        """Note members of the job that its term may lack."""
        others = {each.member: each for each in (*peers, *self._known) if each.member != self._voter.me.member}
        self._known = tuple(others.values())[:_ASKED]

    def offer_to_join(self) -> None:
        """Tell those members that this launcher waits for a store: see `election.may_force`."""
        answers: list[bool] = []
        with suppress(OSError):
            call_all(self._known, lambda peer: answers.append(self._voter.offer(peer)))
        self.is_awaited = any(answers)

    def through_member(self) -> Term | None:
        """Ask the machine at the endpoint, which may be any member of the job."""
        directions = ask_member(self._endpoint)
        return directions and self.through_peers([directions.peer])

    def through_folder(self) -> Term | None:
        """Call the members that the checkpoint folder names. A job that began at another endpoint is another job."""
        with suppress(OSError):
            if self._voter.witness and (term := self._voter.witness.latest()) and term.endpoint == str(self._endpoint):
                return self.through_peers(term.voters[:_ASKED] + self._voter.witness.waiting())
        return None
