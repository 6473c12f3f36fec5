"""Whether an iteration can still complete, as seen by a rank that waits in a collective."""

import pytest

from coxless._internal.reasons import Death
from coxless.protocol import keys
from coxless.protocol.values import DEAD, Beat, Member, Record, Signature
from coxless.runtime.iteration import Iteration
from coxless.runtime.progress_check import ProgressCheck
from tests.impl.virtual import Clock, VirtualStore, driver_on

MEMBERS = tuple(Member(rank, 2, "a") for rank in range(12))
ITERATION = Iteration(5, "3-0123456789ab", MEMBERS, 0, (True,) * 12, (), (), True, MEMBERS[1], False)
RECORD = Record("f", 5, ITERATION.epoch, committed=True, attention=False, winner=MEMBERS[1])


class Scene:
    def __init__(self) -> None:
        self.store = VirtualStore(Clock())
        self.check = ProgressCheck(driver_on(self.store, size=12))
        self.say(RECORD)
        for member in MEMBERS:
            self.store.data[keys.heartbeat(member)] = str(Beat(1, 5, 0.0))

    def say(self, record: Record) -> None:
        self.store.data[keys.REGISTER] = str(record)

    def trouble(self) -> str | None:
        return self.check.trouble(ITERATION)


@pytest.fixture
def scene() -> Scene:
    return Scene()


def test_there_is_no_trouble_where_all_live_nor_where_the_store_is_empty(scene: Scene) -> None:
    assert scene.trouble() is None
    del scene.store.data[keys.REGISTER]
    assert scene.trouble() is None


def test_a_crew_that_has_moved_on_or_was_put_back_is_trouble(scene: Scene) -> None:
    scene.say(RECORD._replace(iteration=6))
    assert scene.trouble() == "the crew is at iteration 6"
    scene.say(RECORD._replace(iteration=4))
    assert scene.trouble() == "the store was lost and is back at iteration 4"
    scene.say(RECORD._replace(epoch="4-0123456789ab"))
    assert scene.trouble() == "the store was lost and is back at iteration 5"


@pytest.mark.parametrize(
    ("signature", "trouble"),
    [
        (Signature(MEMBERS[3], "f"), "the step failed on rank 3"),
        (Signature(MEMBERS[3], "j"), "the step failed on rank 3"),
        (Signature(MEMBERS[3], "o"), None),
        (Signature(Member(3, 10, "0"), "j"), "rank 3 was restarted"),
        (Signature(Member(3, 1, "f"), "j"), None),
        (Signature(Member(12, 1, "a"), "j"), None),
    ],
)
def test_a_failed_step_and_a_restarted_rank_are_trouble_and_somebody_new_is_none(
    scene: Scene, signature: Signature, trouble: str | None
) -> None:
    scene.say(RECORD._replace(attention=True))
    scene.store.data[keys.arrived(5)] = str(signature)
    assert scene.trouble() == trouble


def test_a_dead_participant_is_found_in_a_few_checks_whoever_it_is(scene: Scene) -> None:
    """Each check reads eight heartbeats, so that it does not take longer in a larger crew."""
    for member in MEMBERS[1:]:
        scene = Scene()
        scene.store.data[keys.heartbeat(member)] = DEAD
        assert f"rank {member.rank} is gone" in (scene.trouble(), scene.trouble())
    scene.store.data[keys.heartbeat(member)] = str(Beat(1, 5, 0.0))
    scene.store.calls.clear()
    scene.trouble()
    assert scene.store.asked("compare_set", "-a") == 8


def test_a_death_is_named_in_place_of_the_vote_that_it_has_caused(scene: Scene) -> None:
    scene.say(RECORD._replace(attention=True))
    scene.store.data[keys.arrived(5)] = str(Signature(MEMBERS[3], "f"))
    assert not isinstance(scene.trouble(), Death)
    scene.store.data[keys.heartbeat(MEMBERS[2])] = DEAD
    reason = scene.trouble()
    assert reason == "rank 2 is gone" and isinstance(reason, Death)
