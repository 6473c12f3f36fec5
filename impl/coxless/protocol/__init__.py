"""The protocol by which ranks agree on each iteration and its members, as one generator for each phase.

A generator yields one store operation at a time and receives its reply. The *register* is the store key that holds the
latest decision, a `Record`. An *incarnation* is one process of a rank. An *epoch* is a run of iterations with one
membership list. A rank *signs* by appending its name and vote to the barrier's `arrived` key. *Attention* is a bit in
the register that forces the slow path, which reads those signatures. *Founding* decides the first iteration.

There is no socket, thread, clock or randomness here. A driver runs the generators on a real store. The replay harness
runs the same ones in any order that a trace asks for, and a crash is dropping the generator.
docs/protocol.md numbers and names the steps.

Start with `enter` and `advance` below, then `barrier.py`. `keys.py` and `values.py` say what the store holds. `text.py`
and `variables.py` read what users wrote, for every layer above. This package may import only `coxless.errors`.
"""

from collections.abc import Callable
from contextlib import suppress

from coxless.protocol import keys
from coxless.protocol.barrier import arrive, await_full, propose_same_epoch, read_register, sign
from coxless.protocol.closing import close
from coxless.protocol.joining import create_register, join, sign_as_joiner, take_incarnation
from coxless.protocol.learning import learn
from coxless.protocol.operations import ConnectionBroken, Operation, Set, Steps
from coxless.protocol.recovery import recover as recover_phase
from coxless.protocol.state import Decision, Phase, RankState
from coxless.protocol.values import Flag

__all__ = ["ConnectionBroken", "Decision", "Operation", "Phase", "RankState", "advance", "enter", "recover"]

PHASES: dict[Phase, Callable[[RankState], Steps[Phase]]] = {
    Phase.TAKE_INCARNATION: take_incarnation,
    Phase.CREATE_REGISTER: create_register,
    Phase.JOIN: join,
    Phase.SIGN_AS_JOINER: sign_as_joiner,
    Phase.ARRIVE: arrive,
    Phase.AWAIT_FULL: await_full,
    Phase.PROPOSE_SAME_EPOCH: propose_same_epoch,
    Phase.SIGN: sign,
    Phase.READ_REGISTER: read_register,
    Phase.CLOSE: close,
    Phase.LEARN: learn,
    Phase.RECOVER: recover_phase,
}


def enter(state: RankState) -> Steps[Decision]:
    """Return a generator that joins this new process to the job.

    The generator yields store operations for the caller to perform. It returns the first iteration that this process
    takes part in, with its members.
    """
    return _run(state, Phase.TAKE_INCARNATION)


def advance(state: RankState, flag: Flag) -> Steps[Decision]:
    """Record this rank's vote on its step, and return a generator that agrees with the others on the next iteration.

    `flag` is the vote: "o" (ok), "f" (failed) or "j" (has no model state). The generator yields store operations for
    the caller to perform. If the others have dropped this rank, it rejoins at a later iteration.
    """
    state.flag = flag
    return _run(state, Phase.ARRIVE)


def recover(state: RankState) -> Steps[Decision]:
    """Return a generator that finishes a join or an agreement on the next iteration that was cut off half-way.

    Use it after an error such as a broken connection, when the last store operation may or may not have taken effect.
    The generator yields store operations for the caller to perform. Pending key deletions are discarded.
    """
    state.deletions = []
    return _run(state, Phase.RECOVER)


def _run(state: RankState, phase: Phase) -> Steps[Decision]:
    while phase is not Phase.DECIDED:
        try:
            phase = yield from PHASES[phase](state)
        except ConnectionBroken:
            state.deletions = []  # if the store has lost its data, these keys may be in use again
            phase = Phase.RECOVER
    if state.record.winner == state.me:
        # Joiners, and ranks whose patience ran out at the barrier, wait for this key. It only shortens their wait: the
        # register has moved already, so a failure costs nothing.
        with suppress(ConnectionBroken):
            yield Set("wake", keys.full(state.record.iteration - 1), "1")
    return Decision(state.record, state.listed, state.me)
