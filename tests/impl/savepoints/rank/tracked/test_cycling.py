"""An iterator that begins its loader anew resumes in a later epoch, or says that it cannot. It never ends early."""

import pytest

from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, outcome, parts, untracked, update

pytestmark = pytest.mark.slow


class Cycling:
    def __init__(self, loader):
        self.loader, self.batches = loader, iter(())

    def __iter__(self):
        return self

    def __next__(self):
        try:
            batch = next(self.batches)
        except StopIteration:
            self.batches = iter(self.loader)
            batch = next(self.batches)
        return batch


class Doubling(Cycling):
    def __next__(self):
        try:
            batch = next(self.batches)
        except StopIteration:
            self.batches = iter(self.loader)
            batch = next(self.batches)
        return [2 * each for each in batch]


def script(track, fault, kind):
    model, optimizer, loader = parts()
    track(model, optimizer, loader)
    for step, batch in enumerate(kind(loader)):
        update(model, optimizer, batch)
        if step == 7:
            fault()
            break
    return outcome(model)


def test_it_goes_on_from_a_savepoint_at_the_end_of_its_second_epoch(warned):
    assert disturbed(script, Cycling, savepoint_every=3) == script(untracked, calm, Cycling)
    assert warned() == []


@pytest.mark.long
@pytest.mark.usefixtures("inexact")
def test_one_that_changes_its_batches_is_warned_of_before_a_fault_and_fails_after_it(warned):
    disturbed(script, Doubling, fault=calm, savepoint_every=3)
    assert any("cannot resume in later epochs" in each for each in warned())
    with pytest.raises(RuntimeError, match="cannot resume in later epochs"):
        disturbed(script, Doubling, savepoint_every=3)
