"""The checks of `coxless doctor` in their order, as one host makes them."""

import os
import socket
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from typing import Any, NamedTuple

import torch

from coxless.cli.doctor import drill, findings
from coxless.cli.doctor.board import SILENCE, Board
from coxless.cli.doctor.findings import Finding, Host, Interface, Level, Outcome, failed, listed, merged
from coxless.cli.doctor.folder import HANG, Folder
from coxless.cli.doctor.ranks import Ranks
from coxless.cli.doctor.store import judge_latency, latency_of, open_store, room_at
from coxless.errors import AddressError, CoxlessError, StoreUnreachableError
from coxless.protocol.variables import set_default, variable
from coxless.protocol.version import __version__
from coxless.runtime.peers.links import INTERFACE, Address, Listener, own_host, unreachable
from coxless.stores.address import is_local, parse
from coxless.stores.server import StoreServer
from coxless.stores.torch_stores import CONNECT_TIMEOUT, close_store

PROBE_LIMIT = 5.0
"""Seconds. A lost first packet is sent again after 1 s and after 3 s."""
_TURN = 3 * HANG + SILENCE
"""How long (s) a host may take for a check without ranks."""


class Job(NamedTuple):
    """What is rehearsed, and where this host stands in it."""

    ranks: int
    first_rank: int
    world_size: int
    store: str | None
    """Its address; None: that of the server which this host starts."""
    serve_at: tuple[str, int] | None
    """Where this host starts a store server, as it would for the job."""
    run_id: str
    backend: str
    device: str
    checkpoint: str | None
    join_timeout: float
    """How long (s) to wait for the other hosts."""
    timeout: float
    """How long (s) a collective may take."""
    may_serve: bool = False
    """Whether the store at `store` may end with this process."""
    no_store: str = ""
    """Why the store could not be started or found, if that is known already."""
    lookup: tuple[Finding, ...] = ()
    """What `check_lookup` has found."""

    @property
    def longest(self) -> float:
        """The time (s) after which the examination is over, or hangs itself."""
        return 2 * self.join_timeout + 4 * self.timeout + 6 * _TURN


class Examination:
    """Makes the checks. Each is told once, unless the store or a host is lost later: that is told as well."""

    def __init__(self, job: Job, tell: Callable[[str, Finding], None], notice: Callable[[str], None]) -> None:
        """tell: gets each finding with the name of its check. notice: gets what is waited for."""
        versions = f"coxless {__version__} and torch {torch.__version__}"
        name, nonce = socket.gethostname(), os.urandom(8).hex()
        self._me = Host(job.first_rank, job.ranks, nonce, name, job.world_size, job.backend, versions)
        self._job, self._tell, self._notice = job, tell, notice
        self._address = job.store or ""
        self._serves = job.may_serve
        self._board: Board | None = None
        self._told: dict[str, list[Finding]] = {}
        self._lost = 0
        """So many lost hosts were told."""

    def run(self) -> bool:
        """Returns whether nothing has to be fixed."""
        with ExitStack() as opened:
            for check in (self._meet, self._check_network, self._check_folder, self._drill):
                try:
                    check(opened)
                except CoxlessError as error:
                    self._lose_the_store(error)
            if self._board is not None:
                with suppress(CoxlessError):  # so that nobody deletes what another host has yet to read
                    self._board.exchange("end", None, SILENCE)
        return not any(map(failed, self._told.values()))

    def _say(self, check: str, found: Sequence[Finding]) -> None:
        if self._board is not None and (lost := self._board.lost[self._lost :]):
            self._lost += len(lost)
            self._say("hosts", [Finding(Level.FAILED, f"{listed(lost)} no longer answers: see what it has printed")])
        self._told.setdefault(check, []).extend(found)
        for finding in found:
            self._tell(check, finding)

    def _skip(self, why: str, *checks: str) -> None:
        for check in checks:
            self._say(check, [Finding(Level.SKIPPED, why)])

    def _exchange(self, topic: str, facts: Any, limit: float = _TURN) -> dict[Host, Any]:
        """The facts of all hosts. Without a store, this host goes on with its own."""
        return {self._me: facts} if self._board is None else self._board.exchange(topic, facts, limit)

    def _exchange_findings(self, topic: str, own: list[Finding]) -> list[Finding]:
        told = self._exchange(topic, own)
        return merged({host: [Finding(Level(level), text) for level, text in each] for host, each in told.items()})

    # --- The store and the hosts

    def _meet(self, opened: ExitStack) -> None:
        job = self._job
        if job.no_store:
            raise StoreUnreachableError(job.no_store)
        if job.serve_at is not None:
            self._serve(opened, *job.serve_at)
        if is_local(self._address):
            set_default(os.environ, INTERFACE, "lo")  # as `coxless run` does
        alone = job.ranks == job.world_size
        store = open_store(self._address, CONNECT_TIMEOUT.total_seconds() if alone else job.join_timeout)
        opened.callback(close_store, store)
        board = Board(store, self._me, self._me.nonce if alone else job.run_id)
        opened.callback(board.close, last=self._serves)
        room = room_at(self._address)
        if failed(room):  # it may refuse every write. All hosts find that by themselves
            board.hurry()
        latency = board.ask(lambda connection: latency_of(connection, f"{self._me.nonce}/latency"))
        self._board = board
        board.gather(job.join_timeout, self._notice)
        hosts = findings.judge_hosts(board.hosts, job.join_timeout)
        troubles = self._exchange_findings("store", [*room, *judge_latency(latency)])
        fine = f"{parse(self._address)} carries the protocol; a write takes {1000 * latency:.2g} ms"
        self._say("store", troubles or [Finding(Level.OK, fine)])
        # A host that gave up just before the last one came has another list than the others.
        self._say("hosts", self._exchange_findings("hosts", hosts) or hosts)
        self._say("names", self._exchange_findings("names", [*job.lookup]))

    def _serve(self, opened: ExitStack, host: str, port: int) -> None:
        try:
            server = opened.enter_context(StoreServer(host, port))
            server.start()
        except AddressError as error:
            if not port:
                raise
            # The job may be running: then the other hosts find its store at this address.
            self._address = self._address or f"{'127.0.0.1' if host == '0.0.0.0' else host}:{port}"
            try:
                close_store(open_store(self._address, 2.0))
            except CoxlessError:
                raise error from None
        else:
            self._address, self._serves = self._address or server.address, True

    def _lose_the_store(self, error: CoxlessError) -> None:
        self._board = None
        full = [each for each in room_at(self._address) if each.level == Level.FAILED] if self._address else []
        fix = "Check that the store runs, its address, and that this host may connect to its port"
        said = str(error) if str(error).endswith((".", "?")) else f"{error}."
        self._say("store", full or [Finding(Level.FAILED, f"{said} {fix}")])
        if "hosts" not in self._told:
            self._skip("it needs the store", "hosts")

    # --- The network

    def _check_network(self, opened: ExitStack) -> None:
        own = Interface(variable(INTERFACE, os.environ) or "", [name for _, name in socket.if_nameindex()])
        try:
            if (address := own_host()) is not None:
                listener = Listener(address)
                opened.callback(listener.close)
                own = own._replace(address=address, port=listener.address.port)
        except CoxlessError as error:
            own = own._replace(error=str(error))
        except OSError as error:
            own = own._replace(error=f"{self._me} cannot listen at {address} ({error.strerror}): check {INTERFACE}")
        interfaces = {host: Interface(*fields) for host, fields in self._exchange("interfaces", own).items()}
        self._say("interfaces", findings.judge_interfaces(interfaces))
        hosts = [host for host, each in interfaces.items() if each.port and not findings.is_hidden(host, interfaces)]
        if len(hosts) < 2 and self._job.ranks < self._job.world_size:
            self._skip("it needs two hosts with an address", "links")
            return
        peers = {
            index: Address(interfaces[host].address, interfaces[host].port)
            for index, host in enumerate(hosts)
            if host != self._me and self._me in hosts
        }
        broken = {hosts[index].nonce: why for index, why in unreachable(peers, PROBE_LIMIT).items()}
        told = self._exchange("links", broken)
        by_host = {
            host: {peer: told[host][peer.nonce] for peer in hosts if peer.nonce in told[host]}
            for host in hosts
            if host in told
        }
        self._say("links", findings.judge_links(by_host))

    # --- The checkpoint folder

    def _check_folder(self, opened: ExitStack) -> None:
        path = self._job.checkpoint
        given = self._exchange("folder given", path is not None)
        if path is None or not all(given.values()):
            if any(given.values()):
                without = listed(host for host, has in given.items() if not has)
                self._say("checkpoint", [Finding(Level.FAILED, f"no folder is given on {without}: give --checkpoint")])
            else:
                self._skip("no folder is given (--checkpoint)", "checkpoint")
            return
        folder = Folder(path, self._me)
        opened.callback(folder.remove_folders)  # at the very end, when the other hosts have removed their files
        try:
            found = self._exchange_findings("folder", folder.write())
            if all(each.level is Level.WARNING for each in found):
                hosts = [self._me] if self._board is None else self._board.hosts
                told = self._exchange("folder shared", [host.nonce for host in folder.unseen(hosts)])
                unseen = {host: [each for each in told if each.nonce in nonces] for host, nonces in told.items()}
                found = [*findings.judge_sharing(str(folder.path), unseen), *found]
        finally:
            folder.remove_file()
        self._say("checkpoint", found)

    # --- The ranks

    def _drill(self, opened: ExitStack) -> None:
        job, board = self._job, self._board
        if board is None or any(failed(self._told.get(check, ())) for check in ("hosts", "interfaces", "links")):
            self._skip("it needs the store, all hosts and their links", "backend", "recovery")
        elif job.world_size < 2:
            self._skip("it needs two ranks", "backend", "recovery")
        else:
            orders = drill.Orders(board.crew_prefix, job.backend, job.device, job.timeout)
            ranks, ended = Ranks(board, self._address, orders), False
            try:
                self._watch(board, ranks)
                ranks.close()
                board.exchange("ranks ended", None, SILENCE)
                ended = True
            finally:
                ranks.close()
                if not ended or board.hosts[0] == self._me:
                    board.hurry()
                    with suppress(CoxlessError):
                        board.delete_all(orders.prefix)

    def _watch(self, board: Board, ranks: Ranks) -> None:
        job = self._job
        ranks.start()
        found = findings.judge_backend(job.backend, self._outcomes(board, ranks, drill.COLLECTIVES), job.world_size)
        self._say("backend", found)
        if failed(found):
            self._skip("it needs the backend", "recovery")
        else:
            self._say("recovery", findings.judge_recovery(self._outcomes(board, ranks, drill.RECOVERY), job.world_size))

    def _outcomes(self, board: Board, ranks: Ranks, part: str) -> dict[int, Outcome]:
        def in_vain() -> bool:
            told = board.posted(part, board.hosts).values()
            return bool(board.lost) or any(not Outcome(*fields).done for each in told for fields in each.values())

        limit = 2 * self._job.timeout  # a rank's own error says more than that it hangs
        told = board.exchange(part, ranks.outcomes(part, limit, in_vain), limit + SILENCE)
        return {int(rank): Outcome(*fields) for each in told.values() for rank, fields in each.items()}
