"""The fence at which the ranks wait until the machines have agreed on a boundary."""

import os
import threading

import pytest

from coxless.savepoints.cluster.rounds import ClusterRounds
from coxless.savepoints.launcher.history import History
from coxless.savepoints.launcher.memory import Memory
from coxless.savepoints.launcher.server import Start
from coxless.savepoints.messages import READY, TICK

COPY, AGREEMENT = 0.001, 0.05


@pytest.mark.parametrize("agreed", [1, 3], ids=["at the fence", "at a later boundary"])
def test_the_wait_at_the_fence_is_part_of_that_savepoints_pause_only(agreed):
    pauses = []
    start = Start.new(0, range(1), 2)
    os.close(start.page)
    start.running.add(0)
    start.rows[0][READY] = 1
    rounds = ClusterRounds(start, None, Memory([]), History(lambda *_, seconds, **__: pauses.append(seconds)))

    def reach(tick):
        start.rows[0][TICK] = tick
        return rounds.ask(start, 0, {"tick": tick, "step": tick, "wanted": False, "plan": 0})[0]

    def commit():
        rounds.written(start, 0, {"whole": True, "shared": {}, "place": 0, "pause": COPY, "size": 1, "plan": 0})
        rounds.decided(committed=True)

    def agree():
        with rounds.changed:
            rounds.changed.wait_for(lambda: False, AGREEMENT)
            rounds.request(agreed)

    with rounds.changed:
        assert rounds.fence(last=False) == 1
        (leader := threading.Thread(target=agree)).start()  # it gets the lock when the rank waits
        first = reach(1)
        assert "slot" in (first if agreed == 1 else reach(agreed))
        commit()
        rounds.request(rounds.fence(last=False))  # no rank comes to this fence
        assert "slot" in reach(agreed + 1)
        commit()
    leader.join()

    assert COPY + AGREEMENT <= pauses[0] <= COPY + first["waited"] + 1e-6
    assert pauses[1] == COPY
