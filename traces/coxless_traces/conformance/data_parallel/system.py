"""Defines a `DataParallel` job for the model checker: its collectives, crew decisions, faults and properties.

The crew's protocol is one atomic decision here, as its guarantees S1 to S8 allow. A step that concerns one process
alone commutes with those of the others, so only the lowest such rank moves.
"""

from collections.abc import Hashable, Iterable, Iterator, Mapping
from itertools import combinations
from typing import Any

from coxless.training.machine import state as events
from coxless.training.machine.state import Kind, Phase, Waiting
from coxless.training.machine.state import State as MachineState
from coxless_model.checker.system import ENVIRONMENT, Action, Goal, Invariant, Situation, State, Step
from coxless_traces.conformance.data_parallel.effects import Effects
from coxless_traces.conformance.data_parallel.mutants import guard_named, guards, mutated
from coxless_traces.conformance.data_parallel.reduction import reduced
from coxless_traces.conformance.data_parallel.transfers import Transfers
from coxless_traces.conformance.data_parallel.world import SCRIPTS, Budgets, Copy, Machine, Process, Script, World

Move = tuple[Action, World]
PROPERTIES = {
    "T1": "A committed update is applied once, an aborted one is rolled back once, and nothing else is. Torn state is "
    "never sent or saved.",
    "T2": "The job exits 0 only if it has finished, the code after the loop included.",
    "T3": "A collective in the script has the part of every rank among which its work was divided.",
    "T4": "The training never begins again from nothing, and never drops the state of a holder. A transfer tears "
    "no holder, and no replica from which the job could have gone on.",
    "T5": "A run with faults ends as the run without, unless it fails loudly for want of a rank or of the state.",
    "T6": "No update is applied after a refusal, nor by a rank that was in the crew when another left that step by "
    "`break`.",
}
ONE_FAULT = Budgets(crashes=1, restarts=2, suspicions=1, failed_votes=1, in_all=1)
_PRIVATE = {Phase.BEGIN, Phase.COMPUTE, Phase.APPLY, Phase.APPLIED}
_SILENT = {Phase.SETTLED, Phase.ROLL_BACK, Phase.SKIP, Phase.COMPLETE}
_MOST_SILENT_STEPS = 50
_FAULT = "fault"


class Training:
    """The model of a `DataParallel` training job that the model checker explores: its steps, faults and properties.

    It implements the checker's `System` interface, with one global state for the whole job and no per-rank state.
    """

    def __init__(
        self,
        ranks: int,
        iterations: int,
        budgets: Budgets,
        *,
        machine: Machine = Machine(),  # noqa: B008  (immutable)
        scripts: Iterable[Script] = SCRIPTS,
    ) -> None:
        self.configuration: Mapping[str, Any] | None = None
        """The settings that a trace file stores to rebuild this system; None unless `configured` made it."""
        self._ranks, self._budgets, self._scripts = ranks, budgets, tuple(scripts)
        self._machine, self._effects = machine, Effects(machine, iterations)
        self._transfers = Transfers(machine, self._effects)
        limits = {name: count for name, count in budgets._asdict().items() if count != Budgets._field_defaults[name]}
        faults = ", ".join(f"{name.replace('_', ' ')} {count}" for name, count in limits.items())
        self.name = f"training, {ranks} ranks, {iterations} iterations, {faults or 'no faults'}"
        self.invariants = tuple(_invariant(name, meaning) for name, meaning in PROPERTIES.items())
        self.goals = (Goal("L1", _has_ended, lambda state: False),)
        self.situations = (Situation("the job exits 0", lambda _, __, after: _succeeded(after.shared)),)

    def guards(self) -> Iterable[tuple[str, str]]:
        """Return the name of each mutant of the training state machine, with the condition that it disables."""
        return guards()

    def initial(self) -> State:
        return State(World(self._budgets), (None,))

    def local_steps(self, rank: int, shared: Any, local: Any) -> Iterable[Step]:
        return ()

    def permute_shared(self, shared: Any, perm: tuple[int, ...]) -> Any:
        return shared

    def permute_local(self, local: Any, perm: tuple[int, ...]) -> Any:
        return local

    def permute_action(self, action: Action, perm: tuple[int, ...]) -> Action:
        return action

    def fair(self, action: Action) -> Hashable | None:
        return None if action.note == _FAULT else action.rank

    def shared_steps(self, shared: World) -> Iterator[Move]:
        if shared.script is None:
            for script in self._scripts:
                processes = tuple(Process(MachineState(rank, script.waiting)) for rank in range(self._ranks))
                yield _action(ENVIRONMENT, f"run {script.name}"), shared._replace(script=script, processes=processes)
        elif not shared.ghost.wrong:
            try:
                yield from ((action, self._judged(after)) for action, after in self._moves(shared))
            except Exception as error:  # noqa: BLE001  (a mutant may ask for an effect that makes no sense)
                yield _action(ENVIRONMENT, "raise"), shared.require(False, "T1", f"an effect raises {error!r}")

    def _moves(self, world: World) -> Iterator[Move]:
        living = world.living()
        own = {rank: list(self._effects.steps(world, rank)) for rank in living}
        private = [rank for rank, each in living.items() if own[rank] and each.machine.phase in _PRIVATE]
        for rank in private[:1] or living:
            yield from ((_action(rank, name), after) for name, after in own[rank])
            yield from self._faults(world, rank)
        if not private:
            yield from self._decisions(world)
            yield from self._collectives(world)

    # -- faults

    def _faults(self, world: World, rank: int) -> Iterator[Move]:
        effects, process = self._effects, world.of(rank)
        machine = process.machine
        phase = machine.phase
        if world.budgets.crashes:
            spent = world.spend("crashes")
            yield _action(rank, "SIGKILL", _FAULT), effects.ends(spent, rank, 137)
            if machine.kind is Kind.LOOP and phase in (Phase.VOTE, Phase.WAIT, Phase.RENDEZVOUS, Phase.BEGIN):
                yield _action(rank, "SIGTERM", _FAULT), effects.terminated(spent, rank)
        if not world.budgets.failed_votes:
            return
        spent = world.spend("failed_votes")
        if phase is Phase.APPLY:
            spent = spent.but(rank, copy=process.copy._replace(torn=True))
        if phase is Phase.APPLIED:
            half = effects.feed(spent, rank, events.Loading()).but(rank, copy=process.copy._replace(torn=True))
            yield _action(rank, "exception after the update", _FAULT), effects.raises(half, rank)
        if phase in (Phase.COMPUTE, Phase.APPLY, Phase.APPLIED, Phase.VOTE) or process.at == "gap":
            yield _action(rank, "exception", _FAULT), effects.raises(spent, rank)
            if machine.kind is Kind.LOOP:
                caught = effects.raises(spent, rank, caught=True)
                lost = not any(each.machine.holds for each in caught.living().values())
                yield (
                    _action(rank, "exception, steps() again", _FAULT),
                    caught.note(holders_lost=world.ghost.holders_lost or lost),
                )
        if phase is Phase.VOTE and process.vote is not None and machine.kind in (Kind.LOOP, Kind.CLOSE):
            timed_out = effects.raises(spent, rank, caught=True, unreachable=True)
            yield _action(rank, "time out", _FAULT), timed_out
        if phase is Phase.RESTORE:
            yield _action(rank, "failed read of the progress", _FAULT), effects.feed(spent, rank, events.Failed())
        if phase is Phase.WAIT:
            in_vain = events.Waited(self._machine.awaited(machine))
            yield _action(rank, "wait in vain", _FAULT), effects.feed(spent, rank, in_vain).note(excused=True)
        if phase is Phase.WORK and machine.kind in (Kind.LOOP, Kind.CLOSE):
            for _, after in effects.steps(spent, rank):
                unsaved = after._replace(checkpoint=world.checkpoint, rescued=world.rescued)
                yield _action(rank, "failed save", _FAULT), unsaved.note(excused=True)

    # -- the crew

    def _decisions(self, world: World) -> Iterator[Move]:
        living = world.living()
        silent = [rank for rank, each in living.items() if each.member and each.vote is None]
        voters = {rank: each for rank, each in living.items() if each.vote is not None}
        if not voters or (not world.joins and len(voters) < len(living)):
            return
        if not silent:
            yield _action(ENVIRONMENT, "decide"), _decided(world, voters)
        elif len(silent) == 1 and world.budgets.suspicions:
            after = world.spend("suspicions").but(silent[0], member=False, veteran=False).note(excused=True)
            yield _action(silent[0], "be left behind", _FAULT), _decided(after, voters)

    def _collectives(self, world: World) -> Iterator[Move]:
        living = world.living()
        waiting = {rank: name for rank, each in living.items() if (name := self._collective_of(each))}
        members = sorted(world.members)
        there = [rank for rank in members if rank in living and living[rank].member and living[rank].vote is None]
        names = {waiting[rank] for rank in there if rank in waiting}
        broken = len(there) < len(members) or len(names) > 1
        for rank, name in waiting.items():
            if broken or rank not in there or living[rank].decision:
                yield _action(rank, f"{name} fails"), self._fails(world, rank)
                yield from self._half_way(world, rank, name)
                return
            if world.budgets.failed_votes and not waiting.keys() >= {*members}:
                yield _action(rank, f"{name} times out", _FAULT), self._fails(world.spend("failed_votes"), rank)
        if names and waiting.keys() >= {*members}:
            (name,) = names
            complete = getattr(self._transfers, name, None) or getattr(self, f"_{name}")
            yield _action(ENVIRONMENT, name), complete(world, members, members)
            for rank in members if world.budgets.failed_votes and len(members) > 1 else ():
                after = complete(world.spend("failed_votes"), members, [each for each in members if each != rank])
                yield _action(rank, f"{name} fails only here", _FAULT), self._fails(after, rank)
                yield from self._half_way(after, rank, name, _FAULT)
                if name == "sync" and not living[rank].machine.holds and living[rank].machine.kind is not Kind.CLOSE:
                    torn = self._effects.feed(after, rank, events.Loading()).but(rank, copy=Copy(torn=True))
                    yield _action(rank, "failed transfer", _FAULT), self._effects.raises(torn, rank, caught=True)
            if name == "reduce" and world.script is not None and world.script.nccl and len(members) > 1:
                yield from self._aborts(world, members)

    def _half_way(self, world: World, rank: int, name: str, note: str = "") -> Iterator[Move]:
        """Yield the step in which a state transfer fails and leaves the rank's model half overwritten.

        Yields nothing unless the rank receives directly into its model. `name` is the collective's name, and `note`
        the step's annotation in the trace, which says whether it counts as a fault.
        """
        if self._transfers.may_tear(world, rank):
            yield _action(rank, f"{name} fails half-way", note), self._fails(self._transfers.tear(world, rank), rank)

    def _aborts(self, world: World, members: list[int]) -> Iterator[Move]:
        """Yield the steps in which one rank aborts the all-reduce, and others complete it with wrong gradients.

        NCCL can behave like this. The aborting rank then votes against committing the update, or exits before it votes.
        """
        for rank in members:
            others = [each for each in members if each != rank]
            for stale in (some for count in range(len(others)) for some in combinations(others, count + 1)):
                after = self._reduce(world, members, others)
                for each in stale:
                    after = after.but(each, stale=True)
                if world.budgets.failed_votes:
                    name = f"abort, stale numbers for {list(stale)}"
                    yield _action(rank, name, _FAULT), self._fails(after.spend("failed_votes"), rank)
                if world.budgets.crashes:
                    name = f"abort and end, stale numbers for {list(stale)}"
                    yield _action(rank, name, _FAULT), self._effects.ends(after.spend("crashes"), rank, 143)

    def _collective_of(self, process: Process) -> str | None:
        machine = process.machine
        if machine.phase is Phase.COMPUTE:
            return "body" if process.at == "collective" else None
        if machine.phase is Phase.REDUCE:
            return None if process.doomed else "reduce"
        if machine.phase is Phase.WORK:
            return "work" if machine.kind in (Kind.EVALUATE, Kind.SUM) else None
        together = (Phase.RENDEZVOUS, Phase.CATCH_UP, Phase.SYNC)
        return machine.phase.name.lower() if machine.phase in together else None

    def _fails(self, world: World, rank: int) -> World:
        effects, process = self._effects, world.of(rank)
        if process.machine.phase is not Phase.COMPUTE:
            return effects.feed(world, rank, events.Failed())
        return effects.suspends(world, rank)

    def _body(self, world: World, members: list[int], done: list[int]) -> World:
        rosters = {world.of(rank).roster for rank in members}
        whole = len(rosters) == 1 and rosters.pop() <= {*members}
        if world.script is not None and world.script.body == "sum":
            world = world.require(whole, "T3", f"ranks {members} complete a sum that was divided otherwise")
        for rank in done:
            world = world.but(rank, at="end")
        return world

    def _reduce(self, world: World, members: list[int], done: list[int]) -> World:
        copies = {world.of(rank).copy._replace(shard=-1) for rank in members}
        world = world.require(len(copies) == 1, "T1", f"ranks {members} average the gradients of {sorted(copies)}")
        for rank in done:
            reduced = events.Reduced(bool(world.script and world.script.body), bool(world.script and world.script.nccl))
            process = world.of(rank)
            event = reduced if self._machine.may_commit(process.machine, process.known_break) else events.Failed()
            world = self._effects.feed(world.but(rank, copy=min(copies)), rank, event)
        return world

    def _work(self, world: World, members: list[int], done: list[int]) -> World:
        copies = {world.of(rank).copy for rank in members}
        world = world.require(len(copies) == 1, "T3", f"ranks {members} evaluate different models")
        for rank in done:
            process = world.of(rank)
            whole = process.machine.kind is not Kind.SUM or process.machine.roster <= {*members}
            world = world.require(whole, "T3", f"ranks {members} complete a sum that was divided otherwise")
            world = self._effects.feed(
                self._effects.checked(world, rank, process.copy, "evaluates"), rank, events.Done()
            )
        return world

    # -- after each step

    def _judged(self, world: World) -> World:
        world = self._given_up(world)
        for rank in range(self._ranks):
            for _ in range(_MOST_SILENT_STEPS):
                process = world.processes[rank]
                if world.ghost.wrong or isinstance(process, int) or not _is_silent(process):
                    break
                world = self._given_up(next(self._effects.steps(world, rank))[1])
            else:
                world = world.require(False, "T2", f"rank {rank} goes round in its phases, and never ends")
        return reduced(self._ended(world) if _succeeded(world) else world)

    def _given_up(self, world: World) -> World:
        """Return the job's state after the ranks have given up on a failed collective inside their training loop.

        This applies to each rank whose collective cannot be repeated. If the collective was a distributed evaluation,
        the rank evaluates all batches itself. If it was a sum over the ranks, the rank raises an exception.
        """
        for rank, process in world.living().items():
            given_up = process.machine.phase is Phase.COMPUTE and process.at == "collective" and process.doomed
            if given_up and not self._resumed(process):
                assert world.script is not None
                if world.script.body == "evaluate":  # it computes all batches by itself
                    alone = process.machine.holds and not process.machine.behind
                    world = world.require(not alone, "T5", f"rank {rank} evaluates alone").but(rank, at="end")
                else:
                    # Behind: the others have had this sum, and have left the loop. Its next process follows them.
                    world = world if process.machine.behind else self._effects.loud(world, rank, "a sum lacks a part")
                    world = self._effects.raises(world, rank)
        return world

    def _resumed(self, process: Process) -> bool:
        plan = process.machine.plan
        return process.machine.holds and plan is not None and plan.verdict is events.Verdict.GO

    def _ended(self, world: World) -> World:
        script, iterations = world.script, self._effects.iterations
        assert script is not None
        kinds = [kind for kind, _ in script.calls]
        results = [*world.ghost.saved, *[world.ghost.once] * (Kind.ONCE in kinds)]
        world = world.require(all(results), "T2", "the job exits 0, and has not saved its model")
        if script.waiting >= Waiting.BETWEEN_CALLS and not (world.ghost.excused or script.uneven):
            world = world.require(len(world.ghost.gaps) == len(kinds), "T2", "the code after a call was left out")
        total = iterations + max(more for _, more in script.calls)
        wanted = {(total, total + (script.breaks == "all"))}
        if script.breaks == "variable":  # the decision is lost with the last script that knows of it
            wanted = {(total - 1, total), *([(total, total)] if world.ghost.may_fail else [])}
        elif script.uneven and len(kinds) == 1:  # alone in the crew, it decides for it
            wanted |= {(total - 1, total - 1)} if world.budgets != self._budgets or len(world.processes) == 1 else set()
        for copy in filter(None, results):
            right = not copy.torn and copy[:2] in wanted
            world = world.require(right, "T5", f"the job exits 0 with {copy}")
        return world


def _decided(world: World, voters: Mapping[int, Process]) -> World:
    votes = {rank: each.vote for rank, each in voters.items() if each.member and each.vote}
    committed = bool(votes) and all(yes for yes, _ in votes.values())
    ranks, stayed = frozenset(voters), frozenset(votes)
    holders = frozenset(rank for rank, (_, holds) in votes.items() if holds)
    same_epoch = committed and ranks == stayed == world.members
    world = world._replace(members=ranks, joins=world.joins + (ranks != stayed))
    for rank in ranks:
        decision = events.Decided(world.joins, ranks, stayed, holders, committed, rank not in stayed, same_epoch)
        world = world.but(rank, vote=None, decision=decision, member=True, in_place=False, overtaken=False)
        world = world.but(rank, is_refused=world.refused)
    return world


def _is_silent(process: Process) -> bool:
    """Whether the model checker may run the process's next step at once, as a part of the previous step.

    That is safe, and saves states, where a fault just before the step has the same effect as a fault just after it.
    """
    phase = process.machine.phase
    votes = phase is Phase.VOTE and (process.vote is None or process.decision is not None)
    return votes or phase in _SILENT or (phase is Phase.SCRIPT and process.at == "call" and process.member)


def _action(rank: int, name: str, note: str = "") -> Action:
    return Action(rank, name, None, None, note)


def _succeeded(world: World) -> bool:
    return bool(world.processes) and all(each == 0 for each in world.processes)


def _has_ended(state: State) -> bool:
    """Every rank's script ends."""
    world: World = state.shared
    return world.script is not None and (not world.living() or world.ghost.wrong is not None)


def _invariant(name: str, meaning: str) -> Invariant:
    def check(state: State) -> str | None:
        wrong = state.shared.ghost.wrong
        return str(wrong[1]) if wrong is not None and wrong[0] == name else None

    check.__doc__ = meaning
    return Invariant(name, check)


def configured(variant: str, options: Mapping[str, int]) -> Training:
    """Build the model of a training job that `coxless check training` explores.

    `variant` is the name of a mutant, or empty for the library's own code. `options` has the numbers of ranks,
    iterations and faults from the command line. Raises ValueError for an unknown mutant or option.
    """
    faults = Budgets._fields[:-1]
    if unknown := sorted(options.keys() - {"ranks", "iterations", *faults}):
        known = ", ".join(f"--{name.replace('_', '-')}" for name in ("ranks", "iterations", *faults))
        raise ValueError(f"training has no --{unknown[0].replace('_', '-')}; it has {known}")
    given = {name: options[name] for name in faults if name in options}
    mutant = variant and guard_named(variant)
    machine = mutated(mutant) if mutant else Machine()
    ranks, iterations = options.get("ranks", 2), options.get("iterations", 2)
    system = Training(ranks, iterations, Budgets(**given) if given else ONE_FAULT, machine=machine)
    if mutant:
        system.name = system.name.replace("training", f"training without {mutant}", 1)
    bounds = {"ranks": ranks, "iterations": iterations, "budgets": given}
    system.configuration = {"protocol": "training", "mutant": mutant, **bounds}
    return system
