"""Random scripts move lists and tensors between their variables and the named values, and write through either."""

import random

import pytest
import torch

from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, untracked

SCRIPT = """
def script(track, fault):
    a, b, c = new(), new(), new()
    state = track(one=a, many=[b], keyed=dict(key=new()))
    state.local("a", "b", "c")
    for epoch in state.range(3):
        {}
        for step in state.range(3):
            {}
            if (epoch, step) in faults:
                fault(epoch, step)
            if step == 1:
                {}
        {}
    return a, b, c, state.one, state.many, state.keyed
"""
PLACES = "a", "b", "c", "state.one", "state.many[0]", "state.many[-1]", "state.keyed['key']"
KINDS = (list, "{}.append(epoch)"), (lambda: torch.zeros(1), "{}.mul_(2).add_(1)")


def checked(seed, new, kinds, places, returned=slice(None)):
    """Draws a script from these statements, and compares what it returns with and without faults. Returns that."""
    draw = random.Random(seed)
    lines = ["; ".join(each.format(*draw.sample(places, 2)) for each in draw.choices(kinds, k=3)) for _ in range(4)]
    faults = tuple(divmod(each, 3) for each in draw.sample(range(9), 3))
    exec(source := SCRIPT.format(*lines), names := {"__name__": "script", "new": new, "faults": faults})
    wanted = names["script"](untracked, calm)[returned]
    assert repr(disturbed(names["script"], max_attempts=2)[returned]) == repr(wanted), f"{seed}: {faults}{source}"
    return wanted


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(20, 24), range(200)], ids=["few", "many"])
def test_a_script_with_three_faults_returns_what_it_returns_undisturbed(seeds):
    shared = 0
    for seed in seeds:
        new, write = KINDS[seed % 2]
        kinds = write, write, write, "{} = {}", "{} = {}", "{} = new()", "state.many.append({})", "state.many.reverse()"
        *variables, one, many, keyed = checked(seed, new, kinds, PLACES)
        shared += not set(map(id, variables)).isdisjoint(map(id, (one, *many, keyed["key"])))
    assert shared > len(seeds) / 2


@pytest.mark.slow
@pytest.mark.long_after_first
@pytest.mark.parametrize("seeds", [range(20, 22), range(40)], ids=["few", "many"])
@pytest.mark.parametrize("mode", ["explicit", "inferred"])
def test_named_views_of_each_other_end_as_they_do_undisturbed(mode, seeds, monkeypatch):
    monkeypatch.setenv("COXLESS_STATE", mode)
    shared, (new, write) = 0, KINDS[1]
    kinds = write, write, "{} = {}[:]", "{} = new()", "state.many.append({}[:])"
    for seed in seeds:
        one, many, keyed = checked(seed, new, kinds, PLACES[3:], slice(3, None))
        tensors = {id(each): each for each in (one, *many, keyed["key"])}.values()
        shared += len({each.data_ptr() for each in tensors}) < len(tensors)
    assert shared > len(seeds) / 2
