"""The tracked loaders, which keep their global batches with any number of ranks."""

from collections.abc import Callable

from coxless.errors import StateMismatchError
from coxless.savepoints.rank.client.client import Client
from coxless.savepoints.rank.extensions import extended
from coxless.savepoints.rank.extensions.variables import Lengths
from coxless.savepoints.rank.loading.anatomy import Anatomy
from coxless.savepoints.rank.loading.resplit import data_parallel_place
from coxless.savepoints.rank.loops.engine import Tree, own_pass
from coxless.savepoints.rank.loops.feeds import Feed
from coxless.savepoints.rank.parts.part import Draft, Part, Resume
from coxless.savepoints.rank.resizing.differences import listed
from coxless.savepoints.rank.resizing.old_ranks import OldRanks
from coxless.savepoints.rank.resizing.weighting import Weighting
from coxless.savepoints.rank.state.things import Things

_UNSEEN = (
    "With a world size of %d in place of %d, coxless cannot see the script's batch size, since no tracked loader "
    "divides the training data. The global batch stays only if the script divides a fixed one among the ranks."
)
_BEGUN_WITH_FEWER = (
    "The job begins with %d of %d ranks. Also when more come, it keeps the global batch size, the number of updates "
    "and the schedule that the script has for these. They are the full job's only if the script divides a fixed global "
    "batch size by the world size. Otherwise do that, or begin with all machines."
)


class Loaders(Part):
    """Saves and restores the positions of the tracked loaders. `feeds` has one for each, by the loader's id."""

    def __init__(self, client: Client, things: Things, warn: Callable[..., None]) -> None:
        self._client, self._things, self._warn = client, things, warn
        self.feeds: dict[int, Feed] = {}
        for name, loader in things.loaders.items():
            rank, size = data_parallel_place(Anatomy(loader).samplers, client.rank, client.size)
            # Its first size counts as the full one: the schedule is made for that, and stays when the job grows.
            feed = self.feeds[id(loader)] = Feed(name, loader, rank, size, size, warn)
            feed.cursor.weighted = True
        if client.size < client.full_size and not (client.resume or client.rank):
            warn(_BEGUN_WITH_FEWER, client.size, client.full_size)
        self._lengths = extended(Lengths)(things.loaders, things.schedulers)
        self._unweight: Callable[[], None] = lambda: None
        self._consumed: dict[str, int] = {}
        self._resumed_at: dict[str, int] = {}
        """The batches that each loader had given at the resume point, until its next update."""
        self._unchecked: set[str] = set()
        """The loaders that are split anew, until a whole update shows how many batches it takes."""
        self._accumulated: dict[str, int] = {}
        """The batches of an update, as seen while the loader was not split anew."""

    def save(self, draft: Draft) -> None:
        """Add the position of each loader."""
        draft.own["lengths"] = self._lengths.state_dict()
        draft.own["loaders"] = {
            feed.name: feed.state_dict(opened := own_pass(draft.loop, feed))
            | {"trains": feed.has_trained or feed.streams or opened is not None or not self._things.optimizers}
            | {"accumulated": self._accumulated.get(feed.name, 0), "batches": feed.cursor.batches()}
            for feed in self.feeds.values()
        }

    def load(self, resume: Resume) -> None:
        """Set what outlives a pass. Raises StateMismatchError if the training would get other batches."""
        own, old, divided, changed = resume.own, resume.old, False, []
        has_trained = any(each["trains"] for each in own["loaders"].values())
        for feed in self.feeds.values():
            if (state := own["loaders"].get(feed.name)) is None:
                continue
            feed.has_trained, self._accumulated[feed.name] = state["trains"], state["accumulated"]
            built = feed.cursor.batches()["length"]
            if old is None:
                feed.cursor.load_state_dict(state["cursor"])
            else:
                divided |= self._resize(feed, state, old) and (state["trains"] or not has_trained)
                if feed.cursor.resplit is not None and state["accumulated"]:
                    self._unchecked.add(feed.name)
            if feed.cursor.resplit is not None and (length := feed.cursor.batches()["length"]) != built:
                changed.append(f"len({feed.name}) was {built} before track(), and is {length} again")
        if changed and "marked" not in own:  # a Trainer keeps its schedule itself
            names = listed(self._lengths.load_state_dict(own["lengths"]))
            self._tell(
                "With a world size of %d, %s. Of what the script has computed from it, coxless has put back %s. "
                "Compute anything else from len() after track().",
                *(self._client.size, "; ".join(changed), names or "nothing"),
            )
        if old is not None and not divided and "marked" not in own:  # a Trainer may have cursors of its own
            self._tell(_UNSEEN, self._client.size, old.size)
        if cursors := [feed.cursor for feed in self.feeds.values() if feed.cursor.resplit is not None]:
            self._unweight = Weighting(cursors, self._tell).install()

    def close(self) -> None:
        """End all passes and workers, and leave torch as it was."""
        self._unweight()
        for feed in self.feeds.values():
            feed.close()

    def _tell(self, *message: object) -> None:
        if not self._client.rank:
            self._warn(*message)

    def _resize(self, feed: Feed, state: Tree, old: OldRanks) -> bool:
        """Load the donor's place. Returns whether the loader divides the data among the ranks."""
        cursor, then, now = feed.cursor, state["cursor"], feed.cursor.state_dict()
        ranks = {old.donor, *old.inherited, *(rank - 1 for rank in old.inherited if rank)}
        others = list(filter(None, (old[rank]["own"]["loaders"].get(feed.name) for rank in ranks)))
        same_samples = all(each["cursor"]["samples"] == now["samples"] for each in others)
        is_stream, is_opaque = (parts := Anatomy(feed.loader)).stream, parts.is_opaque
        is_common = (
            not (is_stream or is_opaque or then["layout"]["rank"])
            and all(then["layout"][key] == now["layout"][key] for key in ("numbers", "kinds"))
            and all(each["batches"] == state["batches"] for each in others if each["trains"])
            and state["batches"]["length"] == cursor.batches()["length"]
        )
        if is_common and same_samples:  # each rank loads the whole batch
            then |= {key: now[key] for key in ("rank", "size", "layout")}
        elif state["trains"] and not (same_samples and cursor.can_keep(then["layout"])):
            cause = "has a sampler that does not divide the data by its attributes rank and num_replicas"
            if is_stream or not same_samples:
                cause = "reads a stream" if is_stream else "has a dataset that depends on the rank or has changed"
            elif is_opaque:
                cause = f"is a {type(feed.loader).__name__}, which hides its sampler"
            raise StateMismatchError(
                f"the loader {feed.name!r} {cause}, so its global batches cannot be split anew. That takes a "
                "DataLoader with a DistributedSampler over one map-style dataset"
            )
        cursor.load_state_dict(then)
        return bool(then["layout"]["rank"])

    def restore(self, resume: Resume) -> None:
        """Move the open passes to their positions."""
        for feed in self.feeds.values():
            if feed.name in resume.own["loaders"]:
                feed.resume(resume.own["loaders"][feed.name], own_pass(resume.loop, feed))
                resume.context.add_loader(feed.name, feed.cursor)
        resume.has_read_batches = any(feed.cursor.is_open for feed in self.feeds.values())
        self._consumed = {feed.name: _consumed(feed) for feed in self.feeds.values()}
        self._resumed_at = dict(self._consumed)

    def check_accumulation(self) -> bool:
        """Count the batches since the last boundary.

        Returns:
            Whether the updates so far are known to be those of the old number of ranks, so that they may be saved.

        Raises:
            StateMismatchError: The script makes up for the number of ranks itself.
        """
        for feed in self.feeds.values():
            cursor, before = feed.cursor, self._consumed.get(feed.name, 0)
            self._consumed[feed.name] = consumed = _consumed(feed)
            if (now := consumed - before) <= 0:
                continue
            # The first update after a resume and the last of a pass may have fewer batches than the others.
            is_first = self._resumed_at.pop(feed.name, 0) > 0
            is_last = consumed == cursor.batches()["length"]
            if cursor.resplit is None and not is_last:
                self._accumulated[feed.name] = now
            elif cursor.resplit is not None and feed.name in self._unchecked:
                then = self._accumulated[feed.name]
                adapted = then * cursor.resplit.growth
                if then < now < adapted + 1 or (now != then and abs(now - adapted) < 1 and not is_last):
                    raise StateMismatchError(
                        f"an update takes {now} batches of {feed.name!r} and took {then}, although each global batch "
                        "has kept its size. Accumulate a number of batches that does not depend on the world size"
                    )
                if not (is_first or is_last):
                    self._unchecked.remove(feed.name)
        return not self._unchecked


def _consumed(feed: Feed) -> int:
    return feed.cursor.consumed if feed.cursor.is_open else 0
