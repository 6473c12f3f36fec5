"""Models the steps of a training job that one process takes without the other ranks, including those of its script."""

from collections.abc import Iterator

from coxless.training.driver.journal import Entry, Journal
from coxless.training.machine import state as events
from coxless.training.machine.refusal import Place
from coxless.training.machine.restore import Ending, applicable_ending, beyond, calls_ahead
from coxless.training.machine.state import Event, Failure, Kind, Need, Phase, State, Waiting
from coxless_traces.conformance.data_parallel.world import BEYOND_ALL, Copy, Machine, Process, Saved, Script, World

Outcome = tuple[str, World]


class Effects:
    """Models what a single rank does in a training job, such as a training step, a save or an exit.

    The state of the whole job is an immutable `World`, so the methods take one and return the next.
    """

    def __init__(self, machine: Machine, iterations: int) -> None:
        self.machine, self.iterations = machine, iterations

    def feed(self, world: World, rank: int, event: Event) -> World:
        """Pass `event` to the rank's training state machine, and return the job's new state.

        If the state machine raises, the returned state records a property violation.
        """
        try:
            return world.but(rank, machine=self.machine.transition(world.of(rank).machine, event))
        except Exception as error:  # noqa: BLE001  (a mutant may raise anything)
            return world.require(False, "T1", f"the machine of rank {rank} raises {error!r}")

    def load(self, world: World, rank: int, copy: Copy) -> World:
        """Return the job's state after the rank has loaded `copy` as its model and optimizer state."""
        world = self.feed(world, rank, events.Loading()).but(rank, copy=copy, untorn=None)
        return self.feed(world, rank, events.Loaded(copy.updates))

    def state_of(self, process: Process) -> Copy:
        """Return the model state that the process would save or send, which leaves out any uncommitted training step.

        During such a step, this is the snapshot from before the step. Otherwise it is the current state.
        """
        return process.snapshot if process.machine.dirty and process.snapshot else process.copy

    def checked(self, world: World, rank: int, copy: Copy, what: str) -> World:
        """Return `world`, with a violation recorded if the model state `copy` lacks an update or has one twice.

        `copy` must not be half overwritten, and must have seen one forward pass per update, plus one if the script left
        its loop by `break` on all ranks. This is property T1. `what` is the verb for the message, such as "saves".
        """
        process = world.of(rank)
        assert world.script is not None
        stopped = process.machine.stopped or any(entry.stopped for entry in process.journal)
        passes = copy.updates + (stopped and not world.script.uneven)
        right = not copy.torn and (copy.updates, copy.passes) == (process.machine.position, passes)
        return world.require(right, "T1", f"rank {rank} {what} {copy} at position {process.machine.position}")

    # -- the end of a process

    def ends(self, world: World, rank: int, code: int) -> World:
        """Return the job's state after the rank's process has exited with `code`.

        If `code` is not 0 and the job has restarts left, a new process takes its place.
        """
        assert world.script is not None
        again = code and world.budgets.restarts
        world = self._note_losses(world.put(rank, Process(State(rank, world.script.waiting)) if again else code))
        return world.spend("restarts") if again else world.note(excused=world.ghost.excused or bool(code))

    def _note_losses(self, world: World) -> World:
        """Return `world`, flagged as having lost its training state if no crew member has an up-to-date model left.

        Called after a process has exited or left the crew. With this flag, the properties allow the job to fail.
        The model is not lost while there is nothing to lose, or after the job has ended with an emergency checkpoint.
        A script that stops early by a variable also loses its state with the last process that knows the value.
        """
        held = any(each.machine.holds and each.member for each in world.living().values())
        knows = any(each.veteran or each.journal for each in world.living().values())
        if world.script and world.script.breaks == "variable" and world.reached and not knows:
            world = world.note(holders_lost=True)  # the variable is gone with its scripts
        torn = any(each.copy.torn for each in world.living().values())
        begun = world.reached or world.ending  # after a `break` at position 0 there is a result, but no update
        if (begun or torn) and not held and not (world.ending and world.rescued):
            world = world.note(holders_lost=True)
        return world

    def save(self, world: World, rank: int) -> World:
        """Return the job's state after the rank has written a checkpoint.

        Nothing changes if the job has no checkpoint folder, or if this rank is not the one that saves.
        """
        process = world.of(rank)
        if not (world.script and world.script.folder and self.machine.may_save(process.machine)):
            return world
        copy = self.state_of(process)
        return self.checked(world, rank, copy, "saves")._replace(checkpoint=Saved(copy, process.journal, False))

    def rescue(self, world: World, rank: int) -> World:
        """Return the job's state after the rank, which is about to exit, has written an emergency checkpoint.

        Nothing changes if this rank is not the one that saves.
        """
        process = world.of(rank)
        if not self.machine.may_save(process.machine):
            return world
        copy = process.final or self.state_of(process)
        saved = Saved(copy, process.journal, process.final is not None)
        return self.checked(world, rank, copy, "rescues")._replace(rescued=saved)

    def terminated(self, world: World, rank: int) -> World:
        """Return the job's state after SIGTERM: the rank writes a checkpoint if it is the one that saves, and exits.

        The checkpoint is a regular one if possible, and otherwise an emergency checkpoint. The exit code is 143.
        """
        keep = self.save if self.machine.may_checkpoint(world.of(rank).machine) else self.rescue
        return self.ends(keep(world, rank), rank, 143)

    def raises(self, world: World, rank: int, *, caught: bool = False, unreachable: bool = False) -> World:
        """Return the job's state after an exception on the rank, which makes its process exit with code 1.

        With `caught`, the script catches the exception instead, and repeats its `DataParallel` call. `unreachable` says
        that the exception was raised because the crew does not answer, as in a timeout.
        """
        machine = world.of(rank).machine
        if machine.kind is Kind.CLOSE:
            world = self.rescue(world, rank)
        if machine.phase is not Phase.SCRIPT:
            in_script = machine.phase in (Phase.COMPUTE, Phase.SETTLED)
            world = self.feed(world, rank, events.Left(by_error=True) if in_script else events.Raised(unreachable))
        if world.of(rank).machine.phase in (Phase.COMPLETE, Phase.EXITED):
            return world.note(excused=True)
        if world.of(rank).machine.phase is Phase.COMPUTE:
            world = self.feed(world, rank, events.Left(by_error=True))
        if world.of(rank).machine.phase is Phase.ROLL_BACK:
            world = self._roll_back(world, rank)
        return world.but(rank, at="call") if caught else self.ends(self.rescue(world, rank), rank, 1)

    def refuses(self, world: World, rank: int) -> World:
        """Return the job's state after a LoopRuleError on the rank, which is not restarted.

        It exits without a vote, as a sharded replica may have to.
        """
        world = self.raises(world._replace(refused=True), rank, caught=True)
        return self.rescue(world, rank).put(rank, 1).note(excused=True)

    def _breaks(self, world: World, rank: int, reach: int) -> World:
        now = world.of(rank).machine
        for other, each in world.living().items():
            if each.member or other == rank:
                world = world.but(other, known_break=Place(now.call, now.position, reach))
        return self.feed(world, rank, events.Left(by_error=False, reach=reach))

    # -- phases

    def steps(self, world: World, rank: int) -> Iterator[Outcome]:
        """Yield the name and the resulting job state of each model step that the rank can take without other ranks.

        Yields nothing while the rank waits for others.
        """
        process = world.of(rank)
        phase = process.machine.phase
        if phase is Phase.VOTE:
            if process.decision is not None:
                looks = not (process.decision.committed and process.decision.same_epoch)
                event = events.Refused() if looks and process.is_refused else process.decision
                yield "learn", self.feed(world, rank, event).but(rank, decision=None)
            elif process.vote is None:
                yes = process.machine.ready
                yield "vote", world.but(rank, vote=(yes, yes or process.machine.holds))
        elif effect := getattr(self, f"_{phase.name.lower()}", None):
            after = effect(world, rank)
            if after is not None:
                yield phase.name.lower(), after

    def _script(self, world: World, rank: int) -> World:
        process, script = world.of(rank), world.script
        assert script is not None
        if process.at == "gap":
            if process.machine.owner == rank:
                world = world.note(gaps=world.ghost.gaps | {process.line})
                if process.line == len(script.calls):
                    world = world.note(saved=(process.copy, world.ghost.saved[1]))
                elif script.calls[process.line][0] is Kind.EVALUATE:  # it loads the best buffers for all
                    world = world.but(rank, copy=process.copy._replace(shard=rank))
            return world.but(rank, at="call")
        kind, more = (*script.calls, (Kind.CLOSE, 0))[process.line]
        more -= script.breaks == "rank 0 by its total" and rank == 0
        world = self._publish_result(world, rank) if kind is Kind.CLOSE else world
        return self.feed(world, rank, events.Called(kind, self.iterations + more if kind is Kind.LOOP else 0))

    def _publish_result(self, world: World, rank: int) -> World:
        assert world.script is not None
        if world.of(rank).overtaken or not self.machine.has_result(world.of(rank).machine):
            return world
        return world._replace(reached=BEYOND_ALL if world.script.start_over_until else 1)

    def _exited(self, world: World, rank: int) -> World:
        process = world.of(rank)
        if process.member:
            return self._note_losses(world.but(rank, member=False, vote=None))
        if process.machine.owner == rank:
            world = world.note(saved=(world.ghost.saved[0], process.copy))
        return self.ends(world, rank, 0)

    def trains(self, world: World, rank: int) -> World:
        """Return `world`, with a violation recorded if the rank begins a training step on a damaged or stale model."""
        process = world.of(rank)
        world = self.checked(world, rank, process.copy, "begins a step with")
        return world.require(process.machine.holds, "T1", f"rank {rank} trains a replica that is not the crew's")

    def _begin(self, world: World, rank: int) -> World:
        process = world.of(rank)
        world = self.trains(world, rank)
        if world.ending is not None and process.machine.total <= world.ending.total:
            world = world.require(False, "T2", f"rank {rank} trains on after the job has ended")
        roster = process.roster or process.machine.ranks
        doomed = not roster <= process.machine.ranks
        world = world.but(rank, snapshot=process.copy, at="top", roster=roster, doomed=doomed, stale=False)
        if world.script and world.script.breaks == "variable" and not process.machine.position:
            world = world.but(rank, veteran=True)
        return self.feed(world, rank, events.Began(roster))

    def _compute(self, world: World, rank: int) -> World | None:
        process, script = world.of(rank), world.script
        assert script is not None
        position, copy = process.machine.position, process.copy
        if process.at == "collective":
            return None
        breaks = process.line == 0 and position == self.iterations - 1 and _breaks(script, process)
        if process.at == "end" and breaks:
            return self._breaks(world, rank, reach=1)
        if process.at == "end" and script.refuses and process.machine.first and not process.doomed:
            return self.refuses(world, rank)
        if process.at == "end":
            if script.body and process.machine.first and not process.doomed:
                world = world.note(logged=world.ghost.logged | {position})
            return self.feed(world, rank, events.Continued(1 + bool(script.body and not process.doomed)))
        if not (breaks and script.breaks == "rank 0"):
            world = world.but(rank, copy=copy._replace(passes=copy.passes + 1, shard=rank))
        if breaks and not script.body:
            return self._breaks(world, rank, reach=0)
        return world.but(rank, at="collective" if script.body else "end")

    def suspends(self, world: World, rank: int) -> World:
        """Return the job's state after a collective in the body of the rank's training loop has failed.

        The body pauses at that collective until the crew has decided whether it can be repeated.
        """
        assert world.script is not None
        need = Need.ROSTER if world.script.body == "sum" else Need.ANYBODY
        return self.feed(world.but(rank, doomed=True), rank, events.Suspended(need, 1))

    def _reduce(self, world: World, rank: int) -> World | None:
        return self.feed(world, rank, events.Failed()) if world.of(rank).doomed else None

    def _apply(self, world: World, rank: int) -> World:
        process = world.of(rank)
        position, copy = process.machine.position, process.copy._replace(updates=process.copy.updates + 1)
        world = world.require(not process.stale, "T1", f"rank {rank} commits stale gradients at position {position}")
        world = world.require(not process.is_refused, "T6", f"rank {rank} applies an update after a refusal")
        passes = process.known_break is not None and process.known_break[:2] == (process.machine.call, position)
        world = world.require(not passes, "T6", f"rank {rank} trains on after a `break` at position {position}")
        assert world.script is not None
        logged = not world.script.body or position in world.ghost.logged
        world = world.require(logged, "T2", f"position {position} counts, and the first has not logged its result")
        world = world.but(rank, copy=copy, snapshot=None, roster=frozenset())
        world = self.feed(world._replace(reached=world.reached or 1), rank, events.Applied(position + 1))
        return self._publish_result(world, rank)

    def _applied(self, world: World, rank: int) -> World:
        return self.feed(world, rank, events.Done())

    def _settled(self, world: World, rank: int) -> World:
        return self.feed(world, rank, events.Continued())

    def _roll_back(self, world: World, rank: int) -> World:
        snapshot = world.of(rank).snapshot
        world = world.require(snapshot, "T1", f"rank {rank} rolls back, and has no attempt to roll back")
        world = world.but(rank, copy=snapshot or Copy(), snapshot=None, roster=frozenset())
        return self.feed(world, rank, events.Done())

    def _work(self, world: World, rank: int) -> World | None:
        process = world.of(rank)
        machine = process.machine
        if machine.kind is Kind.LOOP:
            world = self.save(self.checked(world, rank, process.copy, "ends its loop with"), rank)
        elif machine.kind is Kind.ONCE:
            world = world.note(once=process.copy) if machine.first else world
        elif machine.kind is Kind.CLOSE:
            total = max(entry.total for entry in process.journal)
            ending = Ending(machine.position, total, machine.owner, machine.roster | machine.ranks)
            if process.final and (machine.first or rank == 0):
                saved = Saved(process.final, process.journal, True)
                world = self.checked(world, rank, process.final, "rescues")._replace(rescued=saved)
            world = world if process.overtaken else world._replace(ending=ending)
        else:
            return None
        return self.feed(world, rank, events.Done())

    def _complete(self, world: World, rank: int) -> World:
        process = world.of(rank)
        now = process.machine
        journal = (*process.journal[: now.call], Entry(now.kind or 0, now.total, now.position, now.stopped, None))
        final = process.copy if now.holds else None
        if world.script and world.script.start_over_until and now.kind is Kind.LOOP and not now.stopped:
            world = world._replace(reached=BEYOND_ALL)
        world = world.but(rank, journal=journal, final=final, snapshot=None, roster=frozenset())
        return self.feed(world.but(rank, at="gap", line=process.line + 1), rank, events.Done())

    def _wait(self, world: World, rank: int) -> World | None:
        process, living, script = world.of(rank), world.living(), world.script
        awaited = self.machine.awaited(process.machine)
        assert script is not None
        # A script that is past its `break` needs one that is not, to leave that loop again for the crew.
        past_break = process.line > process.machine.call and process.machine.position == self.iterations - 1
        is_between = process.final or process.machine.kind is Kind.CLOSE or past_break
        between = script.waiting is Waiting.BETWEEN_CALLS and is_between
        sums = process.machine.kind is Kind.SUM or (process.at == "collective" and script.body == "sum")
        if awaited and not (between or (sums and script.waiting)):
            return world.require(False, "T5", f"rank {rank} waits for {sorted(awaited)}, and could go on")
        if process.member and any(each in living and living[each].vote is None for each in awaited):
            return None
        return self.feed(world, rank, events.Waited(awaited - living.keys()))

    def _restore(self, world: World, rank: int) -> World:
        machine = world.of(rank).machine
        if world.ending is None and world.of(rank).member:
            for other, each in world.living().items():
                if not each.member and (each.machine.holds or each.machine.kind is Kind.CLOSE):
                    world = world.but(other, overtaken=True)
        ending = applicable_ending(world.ending, machine)
        own = beyond(machine, ending)
        found = [each for each in (world.rescued, world.checkpoint) if each and each.copy and each.copy.updates > own]
        saved = max(found, key=lambda each: each.copy.updates if each.copy else 0, default=None)
        ahead = -1 if saved is None else calls_ahead(machine, len(saved.journal))
        if saved is not None and saved.copy is not None and not ahead:
            world = self.load(world, rank, saved.copy)
        elif saved is not None and saved.copy is not None and ahead > 0:
            ended = ending is not None and ending.is_final_at(saved.copy.updates, final=saved.final)
            owner, roster = ending[2:] if ending and ended else (self.machine.heir(machine), machine.ranks)
            world = world.but(
                rank, journal=saved.journal, final=None, pending=saved._replace(owner=owner, roster=roster)
            )
            return self.feed(world, rank, events.Behind(detached=ended))
        if ending is not None:
            return self.feed(world, rank, events.Restored(ending.floor))
        return self.feed(world, rank, events.Restored(int(not world.may_start_over)))

    def _skip(self, world: World, rank: int) -> World:
        process, journal = world.of(rank), Journal()
        machine, pending, journal.entries = process.machine, process.pending, list(process.journal)
        if pending is None or machine.kind is None:
            return world.require(False, "T2", f"rank {rank} skips a call without a journal")
        index = journal.find(machine.call, machine.kind, machine.total)
        if index is None and machine.kind is Kind.CLOSE and machine.call < len(journal.entries):
            return self.raises(self.loud(world, rank, "its script ends before the calls of the job"), rank)
        if index is None:
            world = world if pending.copy is None else self.load(world, rank, pending.copy)
            return self.feed(world.but(rank, pending=None), rank, events.CaughtUp(len(journal.entries)))
        entry, last = journal.entries[index], index == len(journal.entries) - 1
        if exact := pending.final and pending.copy and last:
            world = self.load(world, rank, pending.copy).but(rank, pending=None, final=pending.copy)
        elif last and pending.closing and pending.owner == rank:
            return self.raises(self.loud(world, rank, "it lacks the state for its code after the loop"), rank)
        else:
            world = world.but(rank, copy=process.copy._replace(torn=True))
        skipped = events.Skipped(
            index + 1, entry.position, entry.stopped, pending.owner if exact else None, pending.roster
        )
        return self.feed(world.but(rank, at="gap", line=process.line + 1), rank, skipped)

    def _fail(self, world: World, rank: int) -> World:
        machine, ending = world.of(rank).machine, world.ending
        final = applicable_ending(ending, machine)
        if machine.failure is Failure.REFUSED:
            return self.refuses(world, rank)
        if machine.failure is Failure.STATE_LOST and final and not final.is_owed_by(rank):
            return self.ends(world, rank, 0)
        if machine.failure is Failure.FIRST_LOST and ending and ending.is_left_by_owner(machine):
            return self.raises(world, rank, unreachable=True)
        return self.raises(self.loud(world, rank, str(machine.failure)), rank)

    def loud(self, world: World, rank: int, why: str) -> World:
        """Return `world`, with a violation recorded unless a fault or the script justifies that the rank raises.

        `why` describes the error for the message. This checks property T5: a job never fails needlessly.
        """
        assert world.script is not None
        excused = world.ghost.may_fail or world.script.waiting < Waiting.BETWEEN_CALLS or world.script.uneven
        return world.require(excused, "T5", f"rank {rank} fails needlessly: {why}")


def _breaks(script: Script, process: Process) -> bool:
    who = {"all": True, "variable": process.veteran, "rank 0": process.machine.rank == 0}
    return who.get(script.breaks, False)
