"""Failover services with a network and stores of plain values, on the virtual clock."""

import itertools
import json
from collections import defaultdict
from types import SimpleNamespace
from unittest.mock import Mock

from coxless._internal.processes import ProcessId
from coxless.launcher import peers
from coxless.launcher.failover import (
    access,
    admissions,
    board,
    candidate,
    discovery,
    finder,
    service,
    voter,
    witness,
)
from coxless.launcher.failover.machine.messages import News
from coxless.launcher.failover.terms import Peer, Roster, Term
from coxless.stores.address import TcpAddress

ENDPOINT = TcpAddress("127.0.0.1", 29400)
FIRST_STORE = str(ENDPOINT)
PEERS = tuple(
    Peer(f"m{n}", f"h{n}", f"127.0.0.{n + 1}", process=ProcessId(n), first_rank=2 * n, ranks=2, nonce=f"n{n}")
    for n in range(70)
)


def term_of(size=3, owner="", least=2, **fields):
    roster = Roster("crew5", "g5", 7, least, owner)
    return Term("job5", FIRST_STORE, FIRST_STORE, "m0", PEERS[:size], number=5, roster=roster)._replace(**fields)


def copied(record):
    """An equal record that shares no object with this one, as after the wire."""
    return board.parsed(type(record), json.dumps(record))


class Site:
    def __init__(self, clock, monkeypatch):
        self.stores, self.said, self.calls, self.greet = defaultdict(dict), [], [], Mock()
        self.down = {}
        """By IP address, or by that of a store: the error of a connection to it."""
        self._answers, self._ports = {}, itertools.count(5000)
        clock.drive(access, admissions, candidate, service, voter, witness, peers)
        for name, stand_in in {"Wire": self.wire, "Board": self.board, "greet": self.greet}.items():
            monkeypatch.setattr(service, name, stand_in)
        monkeypatch.setattr(
            candidate, "bind", lambda host, port: Mock(getsockname=lambda: (host, port or next(self._ports)))
        )
        monkeypatch.setattr(candidate, "listen", Mock())
        monkeypatch.setattr(candidate, "allow_many_clients", Mock())
        monkeypatch.setattr(candidate._random, "uniform", max)
        monkeypatch.setattr(finder, "ask_member", lambda where: None)
        monkeypatch.setattr(discovery, "answer_until", Mock())

    def wire(self, address, answer, silence, **_):
        def call(peer, message, check):
            self.calls.append(peer.member)
            if peer.address in self.down or peer.address not in self._answers:
                raise self.down.get(peer.address, TimeoutError)
            return json.loads(json.dumps(self._answers[peer.address](json.loads(json.dumps(message)))[0]))

        self._answers[address] = answer
        return SimpleNamespace(port=0, secret="secret", call=call, close=lambda: self._answers.pop(address))

    def board(self, address=FIRST_STORE, connect=None):
        def get(kind, key):
            if address in self.down:
                raise self.down[address]
            return board.parsed(kind, json.dumps(self.stores[address].get(key)))

        made = access.Board(address, connect)
        made.get, made.put = get, self.stores[address].__setitem__
        return made

    def voter(self, n, term, role=voter.Role.CANDIDATE, folder=None, run=""):
        """A launcher that only answers."""
        made = voter.Voter(f"m{n}", PEERS[n].address, folder, lambda: voter.Standing(role, run), self.wire)
        made.adopt(term and copied(term))
        return made

    def newcomer(self, n, **options):
        return service.Failover(
            service.Options(f"m{n}", ENDPOINT, PEERS[n].address, 10.0)._replace(**options), self.said.append
        )

    def member(self, n, term, **options):
        made = self.newcomer(n, **options)
        made.voter.me, made.has_trained = PEERS[n], True
        made.tell(News.ARRIVED)
        made.voter.adopt(copied(term))
        made.job_view = service.JobView(term.roster, (), term.server, has_state=True)
        return made

    def publish(self, term, serial=0, resigned=False, obstacle=""):
        """Write a heartbeat of the term's host to the store at the endpoint."""
        beat = board.Beat(term.host, term.job, term.position, resigned, obstacle, serial)
        self.stores[FIRST_STORE] |= {board.TERM: term, board.BEAT: beat}
