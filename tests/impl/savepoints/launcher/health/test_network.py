"""The calls about health reach each machine that is meant once, however many there are."""

import json
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest

from coxless.launcher.peers import FAN_OUT
from coxless.launcher.records import Machine
from coxless.savepoints.launcher.drivers.health.network import GetVitals, Network, Reply
from coxless.savepoints.vitals import Vitals


@pytest.mark.parametrize(("ranks", "places"), [(None, range(100)), (range(40, 200, 4), range(20, 100, 2))])
def test_a_hundred_machines_answer_and_none_makes_more_than_eight_calls(ranks, places):
    machines, callers = [Machine(str(place), 2 * place, 2) for place in range(100)], []

    def call(caller, peer, fields, check):
        callers.append(caller)
        return json.loads(json.dumps(networks[int(peer.member)].answer(json.loads(json.dumps(fields)))))

    states = [SimpleNamespace(machines=machines, ring=SimpleNamespace(name="a", place=place)) for place in range(100)]
    networks = [Network(SimpleNamespace(state=each), partial(call, each.ring.place)) for each in states]
    for place, each in enumerate(networks):
        each.handlers[GetVitals] = lambda _, place=place: Reply(vitals=(Vitals(place, 0, 0.0),))
    assert sorted(each.rank for each in networks[3].ask(states[3], GetVitals(), ranks).vitals) == list(places)
    assert max(Counter(callers).values()) == FAN_OUT
    states[98].ring.name = "b"
    with pytest.raises(ConnectionError, match="another start"):
        networks[3].ask(states[3], GetVitals(), ranks)
