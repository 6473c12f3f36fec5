"""The side of a rank with an elastic function, for one start."""

from collections.abc import Callable, Mapping
from contextlib import closing
from dataclasses import replace
from typing import Any

import xxhash
from torch import Tensor

from coxless._internal.codec import encode
from coxless.errors import CoxlessError
from coxless.savepoints import messages, trees
from coxless.savepoints.calls import Ask, Call, Park, Unparked, Written, decode
from coxless.savepoints.decorator.options import Options
from coxless.savepoints.decorator.unwinding import Reenter
from coxless.savepoints.messages import ABORTED
from coxless.savepoints.rank.client.client import Client, NotProtectedError, connected, parts_of
from coxless.savepoints.slots import tensor_of

_KEY = "elastic"


class ElasticClient(Client):
    """Its methods raise `Reenter` once the launcher has ended the start."""

    def __init__(self, address: str, options: Options) -> None:
        """Raises NotProtectedError."""
        self._archives = False
        super().__init__(address, elastic=options.for_launcher())
        self.store: str = self._welcome.store
        self.name = xxhash.xxh3_64_hexdigest(self._welcome.name.encode())
        """Of the start, equal on all ranks."""
        self.iteration: int = self._welcome.iteration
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
        self._archive_every = max(options.every // 2, 1) if self._welcome.archives else messages.NEVER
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

    def reached(self, *, stepped: bool, wanted: bool, unfit: bool = False, final: bool = False) -> bool:
        """As `Client.reached`, within the bounds of the options."""
        if self.row[ABORTED]:
            raise Reenter
        self._boundaries += not self.replays
        archives = self._archives = self._boundaries % self._archive_every == 0
        wanted = wanted or archives or self._boundaries % self._compare_every == 0
        return super().reached(stepped=stepped, wanted=wanted, unfit=unfit, final=final)

    def save(self, tree: Mapping[str, Any], weights: Mapping[str, Tensor], place: object) -> list[Tensor]:
        """As `Client.save`."""
        if is_savepoint := self._grant is not None:
            self.before_savepoint()
        if is_savepoint and self._archives:
            self._archived_tick = self.tick
        own = {"calls": self.calls, "sites": self.sites, "position": self.position + 1}
        differing = super().save({**tree, _KEY: own}, weights, place)
        if is_savepoint:
            self.position += 1
            self.after_savepoint()
            self.iteration += 1
        return differing

    def exchange[R](self, call: Call[R]) -> tuple[R, list[int]]:
        """As `Client.exchange`. The launcher ends a start by closing its connections."""
        bounded: Call[Any] = call
        if self._archives and isinstance(bounded, Ask):
            bounded = replace(bounded, bound=(self._archived_tick, self._patience))
        elif self._archives and isinstance(bounded, Written):
            bounded = replace(bounded, owed=True)
        try:
            return super().exchange(bounded)
        except CoxlessError:
            raise Reenter from None


def park(address: str, since: int) -> str | Unparked:
    """Wait for the address of the next start, or learn why the job is over. since: see `Park`."""
    name, start, process = parts_of(address)
    try:
        with closing(connected(name)) as connection:
            messages.send(connection, encode(Park(start, process, since)) | {"call": 1})
            answer: Unparked = decode(messages.receive(connection)[0])
    except (NotProtectedError, OSError) as error:
        return Unparked(over=f"the launcher that keeps the savepoints is gone ({error})")
    return answer if answer.start is None else f"{name}/{answer.start}/{process}"
