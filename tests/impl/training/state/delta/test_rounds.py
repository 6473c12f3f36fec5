"""On a network with latency, a small transfer costs a round trip for each collective."""

from collections import defaultdict

import pytest
import torch

from coxless.training import EpochGroup, broadcast_state
from coxless.training.state.handover import hand_over
from tests.impl.training.ranks import Iteration, Member, build, loss_of, with_groups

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


def test_a_small_state_is_announced_compared_sent_and_confirmed_in_one_collective_each(store, collectives):
    model, optimizer = build(0)
    loss_of(model, torch.arange(4)).backward()
    optimizer.step()
    state, came = {"model": model.state_dict(), "optimizer": optimizer.state_dict()["state"]}, {}
    members = tuple(Member(rank, 1, "x") for rank in range(3))
    iteration = Iteration(9, "e", members, 0, (True, True, False), committed=False, rejoined=False)

    def body(group):
        take = (lambda sent: came.update(sent) or came) if group.index == 2 else None
        roles = {"take": take, "receivers": [2], "holders": [0, 1], "replicated": lambda path: True}
        hand_over(group, iteration, 0, give=lambda: state, device=torch.device("cpu"), **roles)

    assert with_groups(store, 3, body) == [None] * 3
    torch.testing.assert_close(came, state, rtol=0, atol=0)
    assert [len(each) for each in collectives.values()] == [4] * 3
    assert collectives[0][:3] == ["broadcast", "alltoall_base", "alltoall_base"]  # no ring, which takes many rounds


@pytest.mark.parametrize(("letters", "count"), [(1, 1), (8000, 1), (8200, 2), (100_000, 2)])
def test_only_a_long_description_takes_a_second_collective(store, collectives, letters, count):
    text = "".join(map(str, range(letters)))[:letters]
    assert with_groups(store, 2, lambda group: broadcast_state(group, None if group.index else text, 0)) == [text] * 2
    assert collectives[1] == ["broadcast"] * count
