"""The all-gather of the ranks' private state."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

from coxless.training import Background, open_group
from coxless.training.elastic.driver import private
from coxless.training.elastic.driver.exchange import Exchange, Message, decoded, encoded

pytestmark = pytest.mark.usefixtures("loopback")


def test_a_tree_comes_back_as_it_was_when_it_was_encoded():
    def tree():
        odd = torch.arange(3, dtype=torch.uint8)  # what follows it is not aligned
        return {"é": (odd, torch.arange(6.0).view(2, 3).t(), torch.tensor(True)), 1: [torch.empty(0, 2), 2**70, None]}

    given = tree()
    blob = encoded(given)
    given["é"][1].zero_()
    came = decoded(blob)
    torch.testing.assert_close((came["é"], came[1][0]), (tree()["é"], tree()[1][0]), rtol=0, atol=0)
    assert came[1][1:] == [2**70, None]


def test_every_rank_gets_every_message_however_their_sizes_change(store):
    lengths = [(1, 1, 1), (1, 40_000, 1), (40_000, 40_001, 3), (0, 0, 0), (5, 5, 900)]

    def parts(step, rank):
        usual = {"usual": torch.full((lengths[step][rank],), 10.0 * step + rank)}
        return usual | ({"rare": torch.arange(30_000) + step} if step == rank else {})

    def rank(index):
        group = open_group(store, "e", index, 3, watch=lambda: None, background=Background())
        exchange, came = Exchange(group, ("usual", "rare")), []
        for step in range(len(lengths)):
            sent = {name: encoded(each) for name, each in parts(step, index).items()}
            came.append(exchange(Message(index == 1, 2**64 - 1 - index, sent)))
        return came

    with ThreadPoolExecutor(3) as threads:
        for came in threads.map(rank, range(3)):
            for step, messages in enumerate(came):
                assert [each[:2] for each in messages] == [(index == 1, 2**64 - 1 - index) for index in range(3)]
                trees = [{name: decoded(part) for name, part in each.parts.items()} for each in messages]
                torch.testing.assert_close(trees, [parts(step, index) for index in range(3)], rtol=0, atol=0)


def test_a_rare_value_travels_once_and_is_held_once():
    best = torch.arange(10_000.0)
    votes = [{"best": best}, {"best": best, "log": [1]}, {"best": best, "log": [1, 2]}, {"log": [3]}, {}]
    senders, slots, sizes = [private.Sender(), private.Sender()], [], []
    for step, rare in enumerate(votes):
        sent = [sender.parts({"step": (step, rank), "rare": rare}, None) for rank, sender in enumerate(senders)]
        slots = private.merged(slots, sent)
        sizes.append(sum(map(len, sent[0].values())))
        for rank in range(2):
            torch.testing.assert_close(private.of_slot(slots, rank), {"step": (step, rank), "rare": rare})
        assert slots[0].get("rare/best") is slots[1].get("rare/best")
    assert sizes[0] > best.nbytes and max(sizes[1:]) < 1000
    alone = private.merged(slots, [private.Sender().parts("on", None)])
    assert [private.of_slot(alone, rank) for rank in range(3)] == ["on", {"step": (4, 1), "rare": {}}, None]
