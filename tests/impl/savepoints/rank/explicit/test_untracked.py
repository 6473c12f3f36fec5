"""With explicit state, a loop that carries an untracked variable is refused before its first savepoint."""

import pytest
import torch

from coxless.errors import LoopRuleError
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed, loss_of, outcome, parts, untracked, update

pytestmark = pytest.mark.usefixtures("warned")


def late_decay(track, fault, updates):
    model, optimizer, loader = parts()
    state, step, noise = track(model, optimizer, loader), 0, torch.Generator()
    for _ in state.range(2):
        for x, y in loader:
            updates.append(update(model, optimizer, (x + torch.rand((), generator=noise), y)))
            step += 1
            if step == 10_000:
                optimizer.param_groups[0]["lr"] *= 0.1


def sum_of_an_epoch(track, fault, updates):
    model, optimizer, loader = parts()
    for _ in track(model, optimizer, loader).range(2):
        total = 0.0
        for batch in loader:
            updates.append(loss := update(model, optimizer, batch))
            total += loss


@pytest.mark.parametrize(
    ("script", "names", "made"), [(late_decay, '"noise", "step"', 0), (sum_of_an_epoch, '"total"', 1)]
)
def test_an_untracked_variable_is_named_with_both_ways_out(script, names, made):
    updates = []
    with pytest.raises(LoopRuleError, match=rf"(?s)coxless\.track\(\).*state\.local\({names}\)"):
        disturbed(script, updates, max_attempts=1)
    assert len(updates) == made


def sound(track, fault):
    model, optimizer, loader = parts()
    noise, count = torch.Generator(), 0
    state = track(model, optimizer, loader, noise, scores=[])
    state.local("count")
    for epoch in state.range(2):
        for number, (x, y) in state.enumerate(loader):
            update(model, optimizer, (x + torch.rand((), generator=noise), y))
            count += 1
            fault(epoch, number)
        score = 0.0
        for batch in loader:  # it makes no update, and so has no savepoint
            score += loss_of(model, batch).item()
        state.scores.append(score)
    return outcome(model, scores=state.scores)


def test_a_declared_counter_a_tracked_generator_and_the_sum_of_an_evaluation_pass():
    assert disturbed(sound) == sound(untracked, calm)
