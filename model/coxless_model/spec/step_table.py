"""Maps the step names of the hardened protocol, as in docs/protocol.md, to the functions that take those steps."""

from collections.abc import Callable

from coxless_model.spec.hardened import (
    arrive,
    await_barrier,
    await_full,
    check_incarnation,
    clean_up,
    count_in,
    create_register,
    propose_new_epoch,
    propose_same_epoch,
    raise_attention,
    read_arrived,
    read_heartbeat,
    read_members,
    read_register,
    renew_incarnation,
    sign,
    take_incarnation,
    wake,
    write_members,
)
from coxless_model.spec.process import Moves, Process, Setting
from coxless_model.spec.recovery import finished, look_at_count, look_at_register, restore_members, restore_register

STEPS: dict[str, Callable[[Setting, int, Process], Moves]] = {
    "take_incarnation": take_incarnation,
    "create_register": create_register,
    "read_members": read_members,
    "check_incarnation": check_incarnation,
    "renew_incarnation": renew_incarnation,
    "sign": sign,
    "raise_attention": raise_attention,
    "arrive": arrive,
    "count_in": count_in,
    "await_barrier": await_barrier,
    "await_full": await_full,
    "propose_same_epoch": propose_same_epoch,
    "read_register": read_register,
    "read_arrived": read_arrived,
    "read_heartbeat": read_heartbeat,
    "write_members": write_members,
    "propose_new_epoch": propose_new_epoch,
    "wake": wake,
    "look_at_count": look_at_count,
    "recover": look_at_register,
    "restore_members": restore_members,
    "restore_register": restore_register,
    "done": finished,
}

NAMES = (*(name for name in STEPS if name not in ("count_in", "look_at_count", "recover", "done")), "clean_up")
"""The step names that appear in a trace. The other four keys of STEPS use these names, or serve only a mutant."""


def moves(setting: Setting, rank: int, p: Process) -> Moves:
    """Yield each store operation that process `p` can make next, with a callback from the reply to its next state.

    Where `setting` has a user's replacement for a protocol step, the replacement is applied.
    """
    usual = _usual_moves(setting, rank, p)
    if not setting.variants:
        return usual
    variants = dict(setting.variants)
    return (variants[move.name](rank, p, move) if move.name in variants else move for move in usual)


def _usual_moves(setting: Setting, rank: int, p: Process) -> Moves:
    if p.at in STEPS and (len(p.queue) <= setting.lag or p.at == "done"):
        yield from STEPS[p.at](setting, rank, p)
    if p.at != "done":
        yield from clean_up(setting, rank, p)
