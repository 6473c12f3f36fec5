"""A launcher's calls to the others, and its answers to theirs."""

import time
from contextlib import suppress

from coxless._internal.codec import Decoder, Json, encode, message
from coxless.launcher import peers
from coxless.launcher.records import Machine
from coxless.launcher.wire import Answer, Check, Wire
from coxless.savepoints._internal.observers import observing
from coxless.savepoints.launcher.drivers.cluster import gossip
from coxless.savepoints.launcher.drivers.cluster.transfer import Transfers
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.drivers.health import network
from coxless.savepoints.launcher.lifecycle import control, notices
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.notices import Expect, Notice, Refused, Status
from coxless.savepoints.launcher.lifecycle.state import Phase
from coxless.savepoints.records import Part

POLL = 0.1
"""Seconds for which an idle thread waits for a change of the state."""
_ANSWER = 3.0
"""Seconds that all machines have for an answer that takes no work."""


@message
class Fingerprints:
    """Gives a machine the encoded fingerprints of a savepoint, and asks for those of a part."""

    number: int
    encoded: str = ""
    wanted: Part = Part(0, 0)


_decode = Decoder(Fingerprints)


class Messenger:
    """Any thread may call its methods, which raise OSError. A job with one machine opens no `wire`."""

    wire: Wire

    def __init__(self, driver: Driver) -> None:
        self._driver, self.transfers = driver, Transfers(driver.memory.bases)
        self.health = network.Network(driver, lambda peer, call, check: self.wire.call(peer, call, check))
        manifest = driver.job.manifest
        self.gossip = gossip.Gossip(manifest, lambda *call: self.wire.call(*call)) if manifest else None

    def run(self) -> None:
        """Send the notices that the state machine asks for, until the launcher has left."""
        driver = self._driver
        while driver.state.ring.phase is not Phase.LEFT:
            with driver.lock:
                if not (tasks := driver.dispatch(on.ControlIdle())):
                    driver.await_task(POLL)
            for task in tasks:
                self.perform(task)

    def perform(self, task: do.ControlTask) -> None:
        """Do a task, and dispatch its end."""
        driver, status = self._driver, None
        with suppress(OSError):
            if isinstance(task, do.Send):
                status = self.send(task)
            else:
                with driver.lock:
                    encoded = driver.fingerprints.encoded(task.number, driver.start.ranks)
                self.swap_fingerprints(task.peer, Fingerprints(task.number, encoded), peers.within(_ANSWER))
        driver.dispatch(on.Answered(status if isinstance(status, Status) else None))

    def watch_link(self) -> None:
        """Probe the link to the machine before this one, until the launcher has left."""
        while (state := self._driver.state).ring.phase is not Phase.LEFT:
            if state.ring.phase is Phase.TRAINING and len(state.machines) > 1:
                began, cut = time.monotonic(), peers.probe([state.machines[state.ring.place - 1]])
                self._driver.dispatch(on.LinkProbed(state.ring.name, time.monotonic() - began if cut else None))
            time.sleep(control.PROBE_EVERY)

    def spread_notes(self) -> None:
        """Tell other machines about the ranks' files, until the launcher has left."""
        while self.gossip is not None and (state := self._driver.state).ring.phase is not Phase.LEFT:
            if len(state.machines) > 1:
                with observing("tell the other machines about the job's files"):
                    self.gossip.spread(gossip.listeners(state.machines, state.ring.place))
            time.sleep(gossip.EVERY)

    def send(self, task: do.Send, check: Check | None = None) -> Status | Refused:
        """Send a notice. check: ends the wait for one machine; by default after some seconds."""
        if task.peer is None:
            return self._receive(task.start, task.notice, self._driver.state.ring.place)
        return self._call(task.peer, task.start, task.notice, None, check or peers.within(_ANSWER))

    def _call(self, peer: Machine, start: str, notice: Notice, root: int | None, check: Check) -> Status | Refused:
        call = encode(notice) | {"start": start, "root": root}
        answer: Status | Refused = notices.decode(self.wire.call(peer, call, check))
        return answer

    def _receive(self, start: str, notice: Notice, root: int | None) -> Status | Refused:
        """Apply a notice. root: the place of its sender, if it is for all machines."""
        driver, check = self._driver, peers.within(_ANSWER)

        def answer() -> Status | Refused:
            # After the dispatch, which has set a fence: no rank can pass the ticks that are read now.
            return control.answer(driver.sample(), start, notice)

        def is_settled(tick: int) -> bool:
            return isinstance(now := answer(), Refused) or (now.whole is not None and now.whole[0] == tick)

        with driver.lock:
            driver.dispatch(on.Received(start, notice))
            if isinstance(notice, Expect):
                driver.lock.wait_for(lambda: is_settled(notice.tick), POLL)
            own, state = answer(), driver.state
        if root is None or isinstance(own, Refused):
            return own
        children = peers.children(state.machines, state.ring.place, root)
        for status in peers.call_all(children, lambda peer: self._call(peer, start, notice, root, check)):
            if isinstance(status, Refused):
                return status
            own = own.reduced(status)
        return own

    def swap_fingerprints(self, peer: Machine, given: Fingerprints, check: Check) -> None:
        """Give a machine fingerprints, or get those of a part from it."""
        got = _decode(self.wire.call(peer, encode(given), check))
        with self._driver.lock:
            self._driver.fingerprints.adopt(got.number, got.encoded)

    def answer(self, call: Json) -> Answer:
        """Answer another launcher."""
        driver = self._driver
        if network.KEY in call:
            return self.health.answer(call), ()
        if gossip.KEY in call:
            return self.gossip.answer(call) if self.gossip else {gossip.KEY: []}, ()
        if "start" in call:
            return encode(self._receive(call["start"], notices.decode(call), call["root"])), ()
        if "encoded" not in call:
            return self.transfers.answer(driver.find(call["number"]), call)
        given = _decode(call)
        with driver.lock:
            driver.fingerprints.adopt(given.number, given.encoded)
            wanted = driver.fingerprints.encoded(given.number, range(*given.wanted))
        return encode(Fingerprints(given.number, wanted)), ()
