"""The part of a store's launcher in the fence, without its election: the library's pure functions on a store's keys."""

import json
from collections.abc import Callable
from typing import NamedTuple

from coxless._internal.codec import parsed
from coxless.launcher.failover.fence_rules import Fence, Names, granted, settled
from coxless.protocol import keys
from coxless.protocol.values import DEAD, LEFT, parse_members, parse_record
from coxless.runtime.permit_gate import APPLICATION, Application, Permit, barrier_of, digest_of, names_in


class Host(NamedTuple):
    """The launcher of the store of move `number`. `read` returns the value of a key, or None."""

    number: int
    read: Callable[[str], str | None]

    @property
    def server(self) -> tuple[str, int]:
        return "host", self.number

    def granting(self, fence: Fence) -> Fence | None:
        """The fence with which the application in the store gets its permit, if it can."""
        asked = parsed(Application, self.read(APPLICATION))
        if asked is None or (register := self._register(asked.prefix)) is None or register[0] != asked.at:
            return None
        if (proposed := self._members(asked.prefix, asked.epoch)) is None:
            return None
        members = sum(fence.lists, ())
        dead = [name for name in members if self.read(asked.prefix + keys.heartbeat(name)) in (DEAD, LEFT)]
        return granted(fence._replace(prefix=asked.prefix), self.server, *register, proposed, dead)

    def settling(self, fence: Fence) -> Fence:
        register = self._register(fence.prefix)
        return fence if register is None else settled(fence, self.server, *register)

    def _register(self, prefix: str) -> tuple[str, Names] | None:
        """Its barrier and its list."""
        if (text := self.read(prefix + keys.REGISTER)) is None:
            return None
        record = parse_record(text)
        listed = self._members(prefix, record.epoch) if record.iteration else ()
        return None if listed is None else (barrier_of(record), listed)

    def _members(self, prefix: str, epoch: str) -> Names | None:
        text = self.read(prefix + keys.members(epoch))
        return None if text is None else names_in(parse_members(epoch, text))


def permit_of(fence: Fence) -> str:
    """What the host publishes of a fence."""
    return json.dumps(Permit(fence.at, tuple(map(digest_of, fence.lists))))
