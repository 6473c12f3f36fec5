"""What the ranks report is that of the whole committed batch, and no rank waits for it."""

import math
import time

import pytest
import torch

from coxless.training import DataParallel, EpochGroup
from tests.impl.training.joining import learn
from tests.impl.training.loops.returning import assert_close, dies, job, loop
from tests.impl.training.ranks import BATCH, TIMEOUT, Crew, Harbour, build, loss_of, rows_at

pytestmark = pytest.mark.usefixtures("loopback")


def plain_losses(total):
    model, optimizer = build(0)
    losses = []
    for position in range(total):
        optimizer.zero_grad()
        (loss := loss_of(model, rows_at(position))).backward()
        losses.append(loss.item())
        optimizer.step()
    return losses


def alone(store, **options):
    return DataParallel(Crew(Harbour(store, 1), 0), *build(0), **options)


@pytest.mark.slow
@pytest.mark.parametrize(("returns", "clips"), [(False, True), (True, False)])
def test_each_rank_reads_the_loss_of_each_global_batch_through_a_death(store, returns, clips):
    def script(crew):
        trainer = DataParallel(crew, *build(0), timeout=TIMEOUT)
        kept = trainer.keep(seen=[])

        def note():
            kept.seen.append([trainer.reported.mean("loss"), trainer.reported.sum("rows")])

        for step in trainer.steps(6):
            if step.position:
                note()
            dies(crew, 1, when=step.position == 3)
            # Five ranks have 3, 3, 2, 2 and 2 rows, so pieces and ranks differ in weight.
            for rows in step.micro_batches(step.shard(rows_at(step.position)), 2):
                (loss := loss_of(trainer.model, rows)).backward()
                step.report(loss=loss, rows=len(rows))
            if clips:
                step.average()
        note()
        return kept.seen

    assert_close(job(store, 5, script, returns=returns), [[loss, float(BATCH)] for loss in plain_losses(6)])


@pytest.mark.parametrize("returns", [False, True])
def test_all_ranks_stop_after_the_update_in_which_one_was_late(store, returns):
    def script(crew):
        trainer = DataParallel(crew, *build(0), timeout=TIMEOUT)
        for step in trainer.steps(9):
            if trainer.reported.any("late"):
                break
            dies(crew, 0, when=step.position == 4)
            learn(trainer, step, 0)
            step.report(late=crew.member.rank == 2 and step.position >= 4)
        return trainer.position

    assert set(job(store, 3, script, returns=returns)) == {5}


def test_an_observer_on_the_first_rank_logs_each_update_once(store):
    def script(crew):
        def log(event, *_):
            if event == "applied" and trainer.first:
                logged.append(trainer.reported.mean("loss"))

        trainer = DataParallel(crew, *build(0), timeout=TIMEOUT, observer=log)
        for step in trainer.steps(4):
            dies(crew, 0, when=step.position == 2)
            (loss := loss_of(trainer.model, step.shard(rows_at(step.position)))).backward()
            step.report(loss=loss)

    logged = []
    job(store, 2, script)
    assert_close([logged], plain_losses(4))


def test_an_observer_is_told_seconds_of_the_average_that_lie_within_the_step(store):
    def script(crew):
        def note(event, _, details):
            if event == "averaged":
                shares.append(details["seconds"] / (time.monotonic() - began))

        trainer = DataParallel(crew, *build(0), timeout=TIMEOUT, observer=note)
        for step in trainer.steps(3):
            began = time.monotonic()
            loss_of(trainer.model, step.shard(rows_at(step.position))).backward()

    shares = []
    job(store, 2, script, returns=False)
    assert len(shares) == 6 and all(0 < share <= 1 for share in shares)


def test_ranks_may_report_other_and_ever_more_names_and_one_without_samples_spoils_no_mean(store):
    def script(crew):
        trainer, rank, seen = DataParallel(crew, *build(0), timeout=TIMEOUT, bucket_bytes=64), crew.member.rank, []
        for step in trainer.steps(8):
            seen.append([trainer.reported.sum(f"n{number}") for number in range(40)])
            rows = step.shard(rows_at(step.position)[:2])
            (loss := loss_of(trainer.model, rows)).backward()
            step.report(loss=loss, **{f"n{number}": 10**rank for number in range(names(step.position, rank))})
        return seen, trainer.reported.mean("loss")

    def names(position, rank):
        return [20, 0, 0, 1, 21, 21, 40, 2][position] if rank == 1 else position % 3

    results = job(store, 3, script, returns=False)
    sums = [[sum(10**rank for rank in range(3) if n < names(at, rank)) for n in range(40)] for at in range(7)]
    assert all(seen == [[0] * 40, *sums] and math.isfinite(loss) for seen, loss in results)


def test_a_report_costs_no_collective(store, monkeypatch):
    def count(**numbers):
        def script(crew):
            trainer = DataParallel(crew, *build(0), timeout=TIMEOUT)
            for step in trainer.steps(5):
                dies(crew, 2, when=step.position == 3)
                learn(trainer, step, 0)
                step.report(**numbers)

        ends.clear()
        job(store.clone(), 3, script, returns=False)
        return ends.count(0)

    def finish(group, **options):
        real(group, **options)
        ends.append(group.index)  # only of those that succeed: a death can fail one at its start or at its end

    ends, real = [], EpochGroup.finish_unconfirmed
    monkeypatch.setattr(EpochGroup, "finish_unconfirmed", finish)
    assert count(loss=1.0, late=False) == count() > 5


def test_the_next_run_has_the_last_means_but_is_not_stopped_by_an_old_deadline(store, tmp_path):
    def run(deadline):
        trainer, first = alone(store, checkpoint=tmp_path, every=2), None
        trainer.local("first")
        for step in trainer.steps(9):
            first = first or [trainer.reported.mean("loss")]
            if trainer.reported.any("late"):
                break
            learn(trainer, step, 0)
            step.report(loss=step.position, late=int(step.position >= deadline))
        trainer._driver.storage.saver.finish()
        trainer._driver.close(None)
        return trainer.position, *first

    assert run(2) == pytest.approx((3, math.nan), nan_ok=True)
    assert run(6) == (7, 2)


def test_a_rank_that_skips_a_loop_reads_what_was_reported_at_its_end(store):
    def script(crew):
        trainer, seen = DataParallel(crew, *build(0), timeout=TIMEOUT), []
        for total in (2, 4, 8):
            for step in trainer.steps(total):
                dies(crew, 1, when=step.position == 5)
                learn(trainer, step, 0)
                step.report(position=step.position)
            seen.append(trainer.reported.mean("position"))
        return seen

    assert job(store, 2, script) == [[1, 3, 7]] * 2


@pytest.mark.parametrize("value", ["1", None, [1.0], 1j, torch.ones(2)], ids=repr)
def test_what_is_no_number_is_refused_by_its_name(store, value):
    step = next(steps := iter(alone(store).steps(1)))
    with pytest.raises(TypeError, match="for 'loss': give one real number"):
        step.report(loss=value)
    steps.close()


def test_a_mistyped_name_is_told_once_and_one_that_is_rarely_reported_is_not(store, caplog):
    trainer = alone(store)
    for step in trainer.steps(3):
        assert not trainer.reported.any("lates") and not trainer.reported.any("preempted")
        step.report(late=True)
    assert caplog.messages == ["no rank has reported 'lates' in the last update: did you mean 'late'?"]


def test_a_report_after_the_average_is_refused(store):
    trainer = alone(store)
    with pytest.raises(RuntimeError, match=r"call it before step\.average"):
        loop(trainer, 1, lambda step: (learn(trainer, step, 0), step.average(), step.report(loss=1)))
    assert trainer.position == 0


def test_the_first_mean_in_a_body_says_what_it_costs(store, caplog):
    trainer = alone(store)
    for step in trainer.steps(3):
        learn(trainer, step, 0)
        step.average()
        trainer.mean(1), trainer.sum(1)
    (told,) = caplog.messages
    assert "trainer.mean()" in told and "wait up to 60 s" in told and "step.report()" in told
