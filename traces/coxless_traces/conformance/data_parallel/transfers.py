"""Models the rendezvous of the ranks, and the collectives that then send the training state to those that lack it."""

from coxless.training.machine import rendezvous
from coxless.training.machine import state as events
from coxless.training.machine.state import Freshness, Kind, Phase, Verdict
from coxless_traces.conformance.data_parallel.effects import Effects
from coxless_traces.conformance.data_parallel.world import Copy, Machine, Process, Saved, World


class Transfers:
    """Models the collectives in which ranks exchange their status, and send the training state to those that lack it.

    The methods take the job's immutable state (`World`), and return the next one. `members` are the ranks in the
    collective, and `done` are the members on which it succeeds.
    """

    def __init__(self, machine: Machine, effects: Effects) -> None:
        self._machine, self._effects = machine, effects

    def rendezvous(self, world: World, members: list[int], done: list[int]) -> World:
        """Return the job's state after the ranks `members` have all-gathered their status, such as their progress.

        The collective succeeds on the ranks `done`. Each of those then works out who sends the training state to whom.
        """
        met = events.Met(tuple(self._machine.status(world.of(rank).machine) for rank in members))
        untorn = [row._replace(freshness=world.of(row.rank).untorn or row.freshness) for row in met.rows]
        if list(met.rows) != untorn and rendezvous.plan(met.rows).verdict is Verdict.LOST:
            lost = rendezvous.plan(untorn).verdict is Verdict.LOST
            world = world.require(lost, "T4", f"ranks {members} could go on, had a transfer not torn a replica")
        assert world.script is not None
        until = world.script.start_over_until
        for rank in done:
            process, effects = world.of(rank), self._effects
            if process.known_break is not None and self._machine.is_passed(process.known_break, met.rows):
                world = effects.refuses(effects.loud(world, rank, "a rank has left the loop alone"), rank)
                continue
            if self._machine.has_lost_changes(process.machine, met.rows):
                world = effects.raises(world.note(holders_lost=True), rank)
                continue
            world = effects.feed(world, rank, met)
            now = world.of(rank).machine
            if now.plan is not None and now.phase in (Phase.SYNC, Phase.CATCH_UP):
                world = world.but(rank, in_place=self._machine.may_overwrite(now, met.rows, until))
        return world

    def _source(self, world: World, members: list[int]) -> Process:
        plan = world.of(members[0]).machine.plan
        assert plan is not None
        return world.of(plan.source.rank)

    def catch_up(self, world: World, members: list[int], done: list[int]) -> World:
        """Return the job's state after ranks that lag behind have learned which `DataParallel` calls to skip.

        A restarted script begins at its first call, so it is sent the list of the calls that the job has finished.
        `members` are the ranks in this collective, and `done` are the members on which it succeeds.
        """
        source = self._source(world, members)
        sent = Saved(source.final, source.journal, bool(source.final), source.machine.owner, source.machine.roster)
        sent = sent._replace(closing=source.machine.kind is Kind.CLOSE)
        for rank in done:
            behind = world.of(rank).machine.call < source.machine.call
            if behind:
                world = world.but(rank, journal=sent.journal, pending=sent, final=None, untorn=None)
            world = self._effects.feed(world, rank, events.Behind() if behind else events.Done())
        return world

    def sync(self, world: World, members: list[int], done: list[int]) -> World:
        """Return the job's state after one of the ranks `members` has broadcast its training state to the others.

        The broadcast succeeds on the ranks `done`. A violation is recorded if the state that is sent is damaged or
        lacks a committed update (properties T1 and T4).
        """
        effects, source = self._effects, self._source(world, members)
        plan, closes = source.machine.plan, source.machine.kind is Kind.CLOSE
        assert plan is not None
        sent, rank = effects.state_of(source), source.machine.rank
        holders = [world.of(each) for each in members if world.of(each).machine.holds]
        if not closes:
            world = effects.checked(world, rank, sent, "sends")
            dropped = any(each.copy.updates > sent.updates for each in holders)
            anew = not world.may_start_over and source.machine.freshness is Freshness.FRESH
            world = world.require(not (dropped or anew), "T4", f"all go on from {sent} of rank {rank}")
            if not plan.overwrite and len({effects.state_of(each) for each in holders}) > 1:
                world = effects.loud(world, rank, "the replicas differ")
        for each in done:
            process = world.of(each)
            world = world.but(each, journal=process.journal[: source.machine.call])
            if not closes and process.machine.need is None:
                world = effects.load(world, each, sent).but(
                    each, in_place=False, roster=source.roster if source.machine.need else frozenset()
                )
            elif not closes:
                world = world.but(each, doomed=not process.roster <= {*members})
            if source.machine.kind not in (Kind.CLOSE, Kind.SUM):
                world = world.but(each, final=None)
            world = effects.feed(world, each, events.Done())
        return world

    def may_tear(self, world: World, rank: int) -> bool:
        """Whether the rank receives state directly into its model, so that a failure would leave it half written."""
        process = world.of(rank)
        now = process.machine
        if not process.in_place or now.plan is None or now.plan.source.rank == rank:
            return False
        if now.phase is Phase.CATCH_UP:
            return now.call < now.plan.source.call
        return now.phase is Phase.SYNC and now.kind is not Kind.CLOSE and (now.plan.overwrite or not now.holds)

    def tear(self, world: World, rank: int) -> World:
        """Return the job's state after a failed in-place transfer has left the rank's model half overwritten."""
        process = world.of(rank)
        world = world.require(not process.machine.holds, "T4", f"a transfer tears rank {rank}, which holds the state")
        torn, untorn = Copy(torn=True), process.untorn or process.machine.freshness or None
        world = world.but(rank, copy=torn, snapshot=process.snapshot and torn, untorn=untorn)
        return self._effects.feed(world, rank, events.Loading())
