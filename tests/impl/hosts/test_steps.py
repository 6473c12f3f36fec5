"""A member that stands for several ranks: its model holds, each guard is needed, and the library takes its steps."""

import random
from typing import Any

import pytest

from coxless.hosts.steps import Decide, Resign, Round, Share, Steps, advance, enter
from coxless_model.hosts import GUARDS, Host, Rank, broken, reachable, steps


@pytest.mark.slow
@pytest.mark.parametrize(("ranks", "states"), [(2, 3662), (3, 40_162)])
def test_the_guarantees_hold_whatever_is_lost(ranks: int, states: int) -> None:
    hosts = reachable(ranks)
    assert (len(hosts), {name for host in hosts for name in broken(host)}) == (states, set())
    assert any(host.decided.committed and all(rank.at == "train" for rank in host.ranks) for host in hosts)


@pytest.mark.parametrize(("guard", "name"), GUARDS.items())
def test_without_a_guard_a_guarantee_breaks(guard: str, name: str) -> None:
    assert name in {each for host in reachable(2, missing=guard) for each in broken(host)}


def asked_by(rank: Rank) -> object:
    """What the library has to ask for, or to have returned, where the model has this rank."""
    heard: Any = rank.heard
    return {
        "resign": Resign(),
        "vote_ok": Round(rank.ok),
        "vote_holds": Round(rank.holds),
        "decide": Decide(*rank.vote),
        "share": Share(heard),
        "confirm": Round(heard is not None),
        "train": heard,
    }[rank.at]


def answered(run: Steps, reply: object) -> object:
    try:
        return run.send(reply)
    except StopIteration as end:
        return end.value


@pytest.mark.slow
def test_the_library_takes_the_steps_of_the_model() -> None:
    chance, host = random.Random(1), Host((Rank(),) * 3)
    runs = [enter() for _ in host.ranks]
    asked = [answered(run, None) for run in runs]
    rounds = set()
    for _ in range(20_000):
        options = [each for each in steps(host) if each.name != "shard"]  # tests/impl/training/sharded has those
        (step,) = chance.choices(options, [0.02 if each.name == "lose" else 1 for each in options])
        reply: Any = step.reply
        for number in range(3) if step.rank is None else [step.rank]:
            if step.name in ("lose", "train"):
                runs[number], reply = enter() if step.name == "lose" else advance(*reply), None
            if step.name == "round":
                rounds.add((host.ranks[number].at, reply))
                if reply is None and not host.ranks[number].new:
                    assert isinstance(answered(runs[number], None), Resign)
            asked[number] = answered(runs[number], reply)
        host = step.after
        assert list(map(repr, asked)) == [repr(asked_by(rank)) for rank in host.ranks]
    assert len(rounds) == 3 * 3 + 1  # each round with each of its replies, and the first one of a process
