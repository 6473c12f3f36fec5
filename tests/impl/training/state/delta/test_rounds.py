"""On a network with latency, a small transfer costs a round trip for each collective."""

from collections import defaultdict

import pytest

from coxless.training import EpochGroup, broadcast_state
from coxless.training.driver import handover
from tests.impl.training.joining import same, with_a_joiner
from tests.impl.training.ranks import build, with_groups

pytestmark = pytest.mark.usefixtures("loopback")


@pytest.fixture
def collectives(monkeypatch):
    """The names of the backend's collectives that each participant has started."""
    started, launch = defaultdict(list), EpochGroup._launch

    class Noting:
        def __init__(self, group):
            self._group = group

        def __getattr__(self, name):
            started[self._group.index].append(name)
            return getattr(self._group.backend, name)

    monkeypatch.setattr(
        EpochGroup, "_launch", lambda group, call, *rest: launch(group, lambda _: call(Noting(group)), *rest)
    )
    return started


def test_a_small_state_is_announced_compared_sent_and_confirmed_in_one_collective_each(store, collectives, monkeypatch):
    seen, hand_over = {}, handover._hand_over

    def counted(context):
        started = collectives[index := context.crew.iteration.index]
        started.clear()
        hand_over(context)
        if len(context.participants.rows) == 3:
            seen.setdefault(index, list(started))

    monkeypatch.setattr(handover, "_hand_over", counted)
    assert same(*with_a_joiner(store, build))
    assert [len(each) for each in seen.values()] == [4] * 3
    assert seen[0][:3] == ["broadcast", "alltoall_base", "alltoall_base"]  # no ring, which takes many rounds


@pytest.mark.parametrize(("letters", "count"), [(1, 1), (8000, 1), (8200, 2), (100_000, 2)])
def test_only_a_long_description_takes_a_second_collective(store, collectives, letters, count):
    text = "".join(map(str, range(letters)))[:letters]
    assert with_groups(store, 2, lambda group: broadcast_state(group, None if group.index else text, 0)) == [text] * 2
    assert collectives[1] == ["broadcast"] * count
