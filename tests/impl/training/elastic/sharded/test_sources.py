"""Who gives which shard."""

from itertools import product

from coxless.training.elastic.sharded.sources import NO_STAMP, Held, incomplete_position, sources, takers

FRESH, HOLDER, LEFT_OVER = Held(0, NO_STAMP, False), Held(7, 1, True), Held(7, 1, False)


def test_a_restarted_rank_takes_the_same_shard_of_a_holder_and_its_neighbour_needs_nothing():
    held = [LEFT_OVER, FRESH, HOLDER, HOLDER]
    assert sources(held, 2) == [2, 3]
    assert [takers(held, giver, 2) for giver in (2, 3)] == [[], [1]]


def test_what_is_left_of_two_replicas_makes_a_whole_one():
    assert sources([LEFT_OVER, FRESH, None, LEFT_OVER], 2) == [0, 3]


def test_a_holder_wins_over_a_rank_that_had_come_further():
    held = [Held(9, 2, False), Held(9, 2, False), HOLDER, HOLDER]
    assert sources(held, 2) == [2, 3] and takers(held, 2, 2) == [0]


def test_a_position_is_given_up_if_its_shards_are_of_different_commits_or_one_is_missing():
    assert incomplete_position([LEFT_OVER, Held(7, 2, False)], 2) == 7
    assert incomplete_position([LEFT_OVER, FRESH, LEFT_OVER, Held(4, 1, False)], 2) == 7
    assert incomplete_position([FRESH, FRESH], 2) is None


def test_whatever_the_ranks_bring_all_end_with_their_own_shard_of_one_savepoint_or_none_goes_on():
    for held in product([None, FRESH, LEFT_OVER, Held(7, 2, False), Held(4, 1, False)], repeat=4):
        if (givers := sources(held, 2)) is None:
            assert not any(held) or incomplete_position(held, 2) is not None
            continue
        after = [each and (*each[:2], index % 2) for index, each in enumerate(held)]
        for giver in givers:
            for taker in takers(held, giver, 2):
                after[taker] = after[giver]
        assert after == [(*held[givers[0]][:2], index % 2) for index in range(4)]
        assert after[0][0] == max(each.position for each in held if each)
