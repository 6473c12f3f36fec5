"""Replays the savepoints model on the library, in one process. A crashed rank just takes no further step."""

import mmap
import os
from dataclasses import replace
from types import ModuleType
from typing import Any, Self

import torch

import coxless
from coxless.errors import CorruptStateError
from coxless.savepoints import machine, slots
from coxless.savepoints.images import MappedImage
from coxless.savepoints.messages import memory_file
from coxless_model.checker.system import ENVIRONMENT, Action, State
from coxless_model.narration.values import contrast
from coxless_model.savepoints.machine import ledger as model
from coxless_model.savepoints.machine.state import Copy
from coxless_traces.conformance.targets import Torch
from coxless_traces.savepoints.conformance.machine.next_start import next_start

SLOT_BYTES = 2 * slots.DATA
OWN = "own"
"""The name of the tensor that differs between the ranks. Each rank also stores one replicated tensor for all."""


class Mismatch(Exception):
    """Raised when the library's behaviour in a replayed step differs from the model's."""


class Voter:
    """A real crew of one member, through which a replayed launcher votes on whether to commit each savepoint.

    It is reused for many runs, because joining a crew is slow.
    """

    def __init__(self, target: Torch) -> None:
        self.target = target
        self._join()

    def advance(self, ok: bool) -> bool:
        """Vote for (`ok`) or against committing a savepoint, and return whether the crew commits it."""
        return self._crew.advance(ok, holds=True).committed

    def lose_vote(self) -> bool:
        """Simulate that the store loses a vote on a savepoint: leave the crew, empty the store, and join again.

        Returns whether the new member is told of a commit. The old member must leave, or it would restore the data.
        """
        self.__exit__()
        return self._join()

    def _join(self) -> bool:
        self._crew = coxless.join(self.target.store, rank=0, world_size=1)
        return self._crew.advance().committed

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._crew.leave()
        self.target.clear()


class Lockstep:
    """Replays one run of the savepoints model on the library's state machine and real memory, and compares each step.

    The model says who acts, and how far each rank has trained. The library chooses where a savepoint is written, its
    number, and the votes.
    """

    def __init__(self, ranks: int, voter: Voter, rules: ModuleType = machine) -> None:
        """Start a replay for `ranks` ranks, and create the in-memory files that hold their savepoints.

        `voter` is a real crew that decides whether a savepoint is committed. `rules` is the module of the savepoint
        state machine, or a mutant of it.
        """
        self._voter, self._machine = voter, rules
        self._ledger = rules.Ledger(ranks)
        self._files = [[memory_file("slot") for _ in range(3)] for _ in range(ranks)]
        for file in (file for pair in self._files for file in pair):
            os.ftruncate(file, SLOT_BYTES)
        self._writes: dict[int, machine.Savepoint] = {}
        self._reads: dict[int, tuple[machine.Savepoint, list[MappedImage]]] = {}
        """The reads in progress, by rank. The checkpoint writer has the key ENVIRONMENT."""
        self._chosen: machine.Savepoint | None = None
        self._vote = self._decision = False

    def close(self) -> None:
        self._reads.clear()
        while self._files:
            for file in self._files.pop():
                os.close(file)

    def step(self, before: State, action: Action, after: State) -> None:
        """Let the library take the model's step, and compare. Raises Mismatch, or what the library raises."""
        if action.rank == ENVIRONMENT:
            result = self._launcher_step(action)
        else:
            result = self._rank_step(action.name, action.rank, before.ranks[action.rank].tick)
        compare("the result", result, action.result)
        compare("the ledger", _in_model_terms(self._ledger), after.shared.ledger)
        if action.name in ("void", "seal"):
            for slot, copy in enumerate(after.ranks[action.rank].slots):
                compare(f"the header of slot {slot}", self._number_in(action.rank, slot), copy and copy.number)

    def _rank_step(self, name: str, rank: int, tick: int) -> object:
        rules = self._machine
        match name:
            case "resume":
                if self._chosen:
                    self._begin_read(rank, self._chosen)
                return self._chosen and self._chosen.number
            case "read":
                self._end_read(rank)
            case "ask":
                self._ledger, answer = rules.ask(self._ledger, rank, tick)
                if answer is rules.Answer.WRITE:
                    self._writes[rank] = self._ledger.round.savepoint
                return answer.name.lower()
            case "passed":
                self._ledger = rules.passed(self._ledger, rank, tick)
            case "void" | "seal":
                self._write(rank, tick, seal=name == "seal")
            case "written" | "fail_copy":
                self._ledger = rules.written(self._ledger, rank, whole=name == "written")
            case "crash" | "kill":
                self._reads.pop(rank, None)
            case _:
                assert name in ("pass_by", "time_out"), name
        return None

    def _launcher_step(self, action: Action) -> object:
        rules = self._machine
        match name := action.name:
            case "abort":
                self._ledger = rules.abort(self._ledger, action.result)
                return action.result
            case "outvoted":
                self._ledger = rules.outvoted(self._ledger)
            case "may_start":
                return self._start()
            case "vote":
                self._ledger, vote = rules.vote(self._ledger)
                self._vote = self._vote if vote is None else vote
                return vote
            case "decide" | "lose_vote":
                self._decision = self._voter.advance(self._vote) if name == "decide" else self._voter.lose_vote()
                return self._decision
            case "decided":
                self._ledger = rules.decided(self._ledger, committed=self._decision)
            case "give_up":
                self._ledger = rules.fail(self._ledger)
            case "ranks_ended":
                self._ledger = rules.ranks_ended(self._ledger)
            case "add_slot":
                self._ledger = rules.add_slot(self._ledger)
            case "pin":
                assert self._ledger.committed is not None
                self._ledger = rules.pin(self._ledger, self._ledger.committed.slot)
                self._begin_read(ENVIRONMENT, self._ledger.committed)
            case _:
                assert name == "unpin", name
                self._end_read(ENVIRONMENT)
                self._ledger = rules.pin(self._ledger, None)
        return None

    def _start(self) -> bool:
        """Return whether the launcher would start its ranks now. If so, remember the savepoint that they resume."""
        if (start := next_start(_in_library_terms(self._ledger))) is not None:
            saved, last = start.plan.saved, self._ledger.committed
            self._chosen = saved and machine.Savepoint(saved.number, last.slot, saved.tick)
        return start is not None

    def _index(self, rank: int) -> slots.Index:
        """Return the layout (names, shapes and offsets) of the small test tensors in the savepoint of `rank`.

        One tensor is private to the rank. The others are replicated, and each rank stores one of them for all.
        Each tensor holds the savepoint's number and tick, and the rank that stores it.
        """

        def stored(name: str, owner: int, offset: int) -> slots.Stored:
            shape = [len(Copy._fields) + 1]
            return slots.Stored(name, "int64", shape, [1], "cpu", owner, offset if owner == rank else None)

        replicated = (stored(f"part {each}", each, slots.DATA + slots.ALIGNMENT) for each in range(len(self._files)))
        return slots.Index("", {each.name: each for each in (stored(OWN, rank, slots.DATA), *replicated)}, {})

    def _write(self, rank: int, tick: int, *, seal: bool) -> None:
        """Write the first half of a rank's savepoint at step boundary `tick`, or with `seal` the second half.

        The first half erases the header that marks the savepoint as valid, and the second writes a new one. Each copies
        a tensor, so that a crash between them leaves a half-written savepoint.
        """
        savepoint, index = self._writes[rank], self._index(rank)
        memory = mmap.mmap(self._files[rank][savepoint.slot], SLOT_BYTES)
        if not seal:
            slots.void(memory)
        tensor = slots.view(torch.frombuffer(memory, dtype=torch.uint8), index.tensors[OWN if seal else f"part {rank}"])
        tensor.copy_(torch.tensor([*Copy(savepoint.number, tick), rank]))
        if seal:
            slots.seal(memory, savepoint.number, slots.DATA + 2 * slots.ALIGNMENT, index.encoded())

    def _number_in(self, rank: int, slot: int) -> int | None:
        """Return the sequence number of the savepoint in one of the rank's in-memory files; None if none is intact.

        `slot` is the index of that file.
        """
        for number in range(self._ledger.rounds, 0, -1):
            try:
                MappedImage.of_file(os.dup(self._files[rank][slot]), number)
            except CorruptStateError:
                continue
            return number
        return None

    def _begin_read(self, reader: int, savepoint: machine.Savepoint) -> None:
        files = (os.dup(pair[savepoint.slot]) for pair in self._files)
        self._reads[reader] = savepoint, [MappedImage.of_file(each, savepoint.number) for each in files]

    def _end_read(self, reader: int) -> None:
        """Finish the savepoint read that `reader` (a rank, or the checkpoint writer) began, and check the tensors.

        Their values are read only now, to detect whether a rank has overwritten them since the read began.
        """
        savepoint, sealed = self._reads.pop(reader)
        for own in sealed if reader == ENVIRONMENT else (sealed[reader],):
            for stored in own.index.tensors.values():
                expected = [*Copy(savepoint.number, savepoint.tick), stored.owner]
                compare(f"the tensor {stored.name!r}", slots.tensor_of(sealed, stored).tolist(), expected)


def compare(what: str, library: object, expected: object) -> None:
    if library != expected:
        raise Mismatch(contrast(what, library, expected))


def _in_library_terms(ledger: Any) -> machine.Ledger:
    """Convert the savepoint bookkeeping `ledger`, which a mutant may have made, to the library's own types.

    A mutant is a modified copy of the library's module, so its enum members do not equal the library's.
    """
    now = ledger.round
    same: machine.Ledger = replace(ledger, round=now and replace(now, phase=machine.Phase[now.phase.name]))
    return same


def _in_model_terms(ledger: Any) -> model.Ledger:
    def savepoint(real: machine.Savepoint) -> model.Savepoint:
        return model.Savepoint(real.number, real.slot, real.tick)

    last, now = ledger.committed, ledger.round
    now = now and model.Round(savepoint(now.savepoint), now.phase.name.lower(), now.writing, now.whole)
    return model.Ledger(last and savepoint(last), now, ledger.rounds, ledger.pinned, ledger.aborted, ledger.slots)
