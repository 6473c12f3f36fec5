"""Ranks that have no part in a transfer wait for it, however long it takes."""

from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

from torch.distributed import HashStore

from coxless.training.elastic.sharded.participants import RollCall
from coxless.training.group.epoch_group import open_group
from coxless.training.group.pending_work import Background


def test_a_bystander_hears_of_a_transfer_four_times_in_a_timeout_and_all_end_in_the_same_round(loopback):
    store, timeout = HashStore(), timedelta(seconds=40)

    def rank(index, seconds):
        group = open_group(store, "e", index, 3, watch=lambda: None, background=Background(), timeout=timeout)
        now, rounds, start = [0], [], group.start_all_reduce
        group.start_all_reduce = lambda tensor: (rounds.append(1), start(tensor))
        roll_call = RollCall(group, lambda: now[0])
        for now[0] in range(1, seconds + 1):
            roll_call.busy()
        roll_call.wait_for_all()
        group.close()
        return len(rounds)

    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(rank, range(3), [0, 35, 125])) == [125 // 10 + 1] * 3
