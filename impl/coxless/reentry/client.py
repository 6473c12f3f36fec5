"""The side of a rank with an elastic function, for one start."""

from collections.abc import Callable, Mapping
from contextlib import closing
from typing import Any

import xxhash
from torch import Tensor

from coxless.errors import CoxlessError
from coxless.reentry.options import Options
from coxless.reentry.unwinding import Reenter
from coxless.savepoints import messages, trees
from coxless.savepoints.client import Client, NotProtectedError, connected, parts_of
from coxless.savepoints.messages import ABORTED, Message
from coxless.savepoints.slots import tensor_of

_KEY = "elastic"


class ElasticClient(Client):
    """Its methods raise `Reenter` once the launcher has ended the start."""

    def __init__(self, address: str, options: Options) -> None:
        """Raises NotProtectedError."""
        self._bound: dict[str, object] = {}
        super().__init__(address, elastic=options.for_launcher())
        self.store: str = self._welcome["store"]
        self.name = xxhash.xxh3_64_hexdigest(self._welcome["name"].encode())
        """Of the start, equal on all ranks."""
        self.iteration: int = self._welcome["iteration"]
        """It grows with each savepoint and each start."""
        self.position = 0
        """How many savepoints have led here."""
        self.calls: list[list[Any]] = []
        """See `results.kept`, for each earlier function of the script. Savepoints hold them."""
        self.saved_calls: list[list[Any]] = []
        """Those of the savepoint that this start resumes."""
        self.sites: list[str] = []
        """The addresses of the calls, with the present one. Empty in a rank that is its own launcher."""
        self.saved_sites: list[str] = []
        self.before_savepoint: Callable[[], None] = lambda: None
        self.after_savepoint: Callable[[], None] = lambda: None
        self._boundaries, self._archived_tick = 0, -1
        # The last one may still be on its way to the folder, so each covers half of the bound.
        self._archive_every = max(options.every // 2, 1) if self._welcome["archives"] else messages.NEVER
        self._patience = options.collective_timeout().total_seconds() / 2
        self._compare_every = 1 if self._every == 1 else options.savepoint_bound or messages.NEVER

    def read_savepoint(self) -> None:
        """Take `saved_calls` and `position` from the savepoint to resume. Raises OSError if its machine is lost."""
        if self.of_release is not None:
            self.saved_calls, self.position = self.of_release.calls, self.of_release.position
        elif self.resume:
            index = self.resume[self.rank % len(self.resume)].index
            found = trees.rebuilt(index.tree, lambda name: tensor_of(self.resume, index.tensors[name]).clone(), _KEY)
            self.saved_calls, self.position = (found["calls"], found["position"]) if found else ([], self.step)
            self.saved_sites = (found or {}).get("sites", [])
        _ = self.record  # while an OSError is expected

    def trouble(self) -> str | None:
        """Why no wait for another rank can end well, if that is so. Any thread may call this."""
        return "the launcher has ended this start" if self.row[ABORTED] else None

    def reached(self, *, stepped: bool, wanted: bool, unfit: bool = False) -> bool:
        """As `Client.reached`, within the bounds of the options."""
        if self.row[ABORTED]:
            raise Reenter
        self._boundaries += not self.replays
        archives = self._boundaries % self._archive_every == 0
        self._bound = {"bound": [self._archived_tick, self._patience]} if archives else {}
        wanted = wanted or archives or self._boundaries % self._compare_every == 0
        return super().reached(stepped=stepped, wanted=wanted, unfit=unfit)

    def save(self, tree: Mapping[str, Any], weights: Mapping[str, Tensor], place: object) -> list[Tensor]:
        """As `Client.save`."""
        if is_savepoint := self._grant is not None:
            self.before_savepoint()
        if is_savepoint and self._bound:
            self._bound, self._archived_tick = {"bound": [self.tick, 0.0]}, self.tick
        own = {"calls": self.calls, "sites": self.sites, "position": self.position + 1}
        differing = super().save({**tree, _KEY: own}, weights, place)
        if is_savepoint:
            self.position += 1
            self.after_savepoint()
            self.iteration += 1
        return differing

    def call(self, kind: str, **fields: object) -> tuple[Message, list[int]]:
        """As `Client.call`. The launcher ends a start by closing its connections."""
        try:
            return super().call(kind, **fields, **self._bound if kind in ("ask", "written") else {})
        except CoxlessError:
            raise Reenter from None


def park(address: str, since: int) -> Message:
    """Wait for the address of the next "start", or learn why the job is "over". since: see `server.Parked`."""
    name, start, process = parts_of(address)
    try:
        with closing(connected(name)) as connection:
            messages.send(connection, {"kind": "park", "call": 1, "start": start, "process": process, "since": since})
            answer, _ = messages.receive(connection)
    except (NotProtectedError, OSError) as error:
        return {"over": f"the launcher that keeps the savepoints is gone ({error})"}
    return {"start": f"{name}/{answer['start']}/{process}"} if "start" in answer else {"over": "it has ended"} | answer
