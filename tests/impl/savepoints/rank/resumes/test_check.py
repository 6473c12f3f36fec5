"""The first step of a resume is compared with the first run."""

import itertools
import json
import math
import os
import re
from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

from coxless.errors import CoxlessError
from coxless.savepoints.inferred_state.parts.inputs import differs, digest
from coxless.savepoints.launcher.drivers.fingerprints import Fingerprints
from coxless.savepoints.messages import Result
from coxless.savepoints.rank.resumes import fingerprint
from coxless.savepoints.rank.resumes.check import Context, verdict
from tests.impl.savepoints.rank.tracked.kit import _visits, calm, disturbed, loss_of, outcome, parts, untracked, update

pytestmark = pytest.mark.usefixtures("warned")


def entry():
    """How often the script has begun. No savepoint sees that."""
    return next(_visits("entries"))


def sound(track, fault, at):
    model, optimizer, loader = parts(4)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.5)
    for epoch in track(model, optimizer, scheduler, loader).range(3):
        for number, batch in enumerate(loader):
            if at == "before":
                fault(epoch, number)
            loss_of(model, batch).backward()
            if number % 2:
                optimizer.step()
                optimizer.zero_grad()
                if at == "after":
                    fault(epoch, number)
        scheduler.step()
    return outcome(model)


@pytest.mark.slow
def test_a_resume_that_repeats_an_update_is_found_exact_at_every_place(verdicts):
    assert disturbed(sound, "after") == sound(untracked, calm, "after")
    assert verdicts == ["exact"] * 9


@pytest.mark.long
def test_a_resume_whose_update_had_not_been_made_is_checked_and_says_that_no_update_is_compared(verdicts, caplog):
    caplog.set_level("DEBUG", "coxless")
    assert disturbed(sound, "before") == sound(untracked, calm, "before")
    assert verdicts == ["exact"] * 18
    reasons = [each.details["reason"] for each in caplog.records if getattr(each, "event", "") == "resume_checked"]
    assert sum("agree with the savepoint; no update is compared" in each for each in reasons) == 18
    assert not any("gradients" in each for each in reasons)


def lost_hook(track, fault):
    model, optimizer, loader = parts()
    for epoch in track(model, optimizer, loader).range(3):
        if epoch == 1:
            model[0].register_forward_hook(lambda module, inputs, output: output.tanh())
        for number, batch in enumerate(loader):
            update(model, optimizer, batch)
            if (epoch, number) == (2, 1):
                fault()


def changed_config(track, fault):
    model, optimizer, loader = parts()
    config = {"weight": 1.0 + 0.001 * entry()}
    for epoch in track(model, optimizer, loader).range(2):
        for batch in loader:
            optimizer.zero_grad()
            (config["weight"] * loss_of(model, batch)).backward()
            optimizer.step()
            if epoch:
                fault()


def lost_hook_of_the_optimizer(track, fault):
    model, optimizer, _ = parts()
    for step in track(model, optimizer).range(4):
        if step == 0:
            optimizer.register_step_post_hook(lambda *_: model[0].weight.data.mul_(0.999))
        update(model, optimizer, (torch.randn(4, 4), torch.randn(4, 1)))
        if step == 2:
            fault()


def changed_clamp(track, fault):
    model, optimizer, _ = parts()
    limit = 0.3 + 0.01 * entry()
    for step in track(model, optimizer).range(6):
        if step == 4:
            fault()
        update(model, optimizer, (torch.randn(4, 4), torch.randn(4, 1)))
        model[0].weight.data.clamp_(-limit, limit)


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_what_follows_the_update_shows_in_the_weights(verdicts):
    disturbed(changed_clamp, savepoint_every=3)
    assert re.search(r"the weights from '0\.weight' on have .* `limit` \(was 0\.3, is 0\.31\)", verdicts[0])


def by_hand(track, fault, drift):
    model = parts()[0]
    model[2].p += drift * entry()
    for step in track(model).range(6):
        if step == 4:
            fault()
        model.zero_grad()
        loss_of(model, (torch.randn(4, 4), torch.randn(4, 1))).backward()
        for each in model.parameters():
            each.data -= 0.1 * each.grad


@pytest.mark.slow
@pytest.mark.usefixtures("inexact")
def test_without_an_optimizer_the_weights_are_compared(verdicts):
    for drift in (0.0, 0.25):
        disturbed(by_hand, drift, savepoint_every=3)
    assert verdicts[0] == "exact"
    assert re.search(r"the weights from .* `Dropout\.p` \(was \[0\.3\], is \[0\.55\]\)", verdicts[1])


def changed_rate(track, fault):
    model, optimizer, _ = parts()
    warm_up = 10 + 10 * entry()
    for step in track(model, optimizer).range(4):
        optimizer.param_groups[0]["lr"] = step / warm_up
        update(model, optimizer, (torch.randn(4, 4), torch.randn(4, 1)))
        if step == 2:
            fault()


class Unseeded(IterableDataset):
    def __iter__(self):
        return ((torch.tensor([float(each) for each in os.urandom(4)]), torch.ones(1)) for _ in range(16))


def reshuffled_stream(track, fault):
    model, optimizer, _ = parts()
    loader = DataLoader(Unseeded(), 4)
    for _ in track(model, optimizer, loader).range(1):
        for number, batch in enumerate(loader):
            if number == 2:
                fault()
            update(model, optimizer, batch)


def redrawn_batch(track, fault):
    model, optimizer, _ = parts()
    loader = DataLoader(Unseeded(), 4)
    for _ in track(model, optimizer, loader).range(1):
        for batch in loader:
            fault()
            update(model, optimizer, batch)


def shifted_number(track, fault):
    model, optimizer, loader = parts(4)
    start = entry()
    for _ in track(model, optimizer, loader).range(1):
        for number, batch in ((start + count, each) for count, each in enumerate(loader)):
            update(model, optimizer, batch)
            if number == 3:
                fault()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "told"),
    [
        (lost_hook, r"the model has 0 hooks, and had 1"),
        (lost_hook_of_the_optimizer, r"the model has 0 hooks, and had 1"),
        (changed_config, r"the gradients from .* other values for `config\['weight'\]` \(was 1, is 1\.001\)"),
        (changed_rate, r"`optimizer\.param_groups\[0\]\.lr` is 0\.1, and was 0\.2\. .*`warm_up` \(was 10, is 20\)"),
        (reshuffled_stream, r"'loader' has given other batches on the way to its position"),
        (redrawn_batch, r"batch 0 of 'loader' has other contents in \[0\]\. Likely cause: the data, its order"),
        (shifted_number, r"the loop variable `number` is 4 at the update, and was 3\. Likely cause"),
    ],
)
@pytest.mark.usefixtures("inexact")
def test_a_difference_is_named_at_once_and_again_at_the_end(verdicts, caplog, script, told):
    disturbed(script)
    assert len(verdicts) == 1 and re.search(told, verdicts[0])
    lines = [each.getMessage() for each in caplog.records]
    assert verdicts[0] in lines[-1] and sum(verdicts[0] in each for each in lines) == 2


@pytest.mark.long
def test_the_epoch_of_a_sampler_is_not_taken_for_a_number_of_the_set_up(caplog):
    def script(track, fault):
        model, optimizer, shuffled = parts()
        sampler = DistributedSampler(shuffled.dataset, 1, 0)
        loader = DataLoader(shuffled.dataset, 8, sampler=sampler)
        for epoch in track(model, optimizer, loader).range(3):
            sampler.set_epoch(epoch)
            assert sampler.epoch == epoch
            for number, batch in enumerate(loader):
                update(model, optimizer, batch)
                if (epoch, number) == (2, 1):
                    fault(epoch, number)

    with caplog.at_level("INFO", "coxless"):
        disturbed(script)
    assert "is exact" in caplog.text and "sampler.epoch" not in caplog.text


@pytest.mark.slow
def test_a_difference_ends_the_job_and_the_savepoint_before_it_is_saved(tmp_path):
    with pytest.raises(CoxlessError, match="the resume at step 7 is not exact"):
        disturbed(lost_hook, checkpoint=tmp_path)
    assert max(tmp_path.glob("savepoint-*")).name == "savepoint-000000007"


@pytest.mark.slow
def test_a_checkpoint_has_the_fingerprint_so_another_job_checks_its_resume(verdicts, tmp_path):
    def ends(*place):
        if place == (1, 3):
            raise KeyError

    with pytest.raises(KeyError):
        disturbed(sound, "after", fault=ends, checkpoint=tmp_path, max_attempts=1)
    assert disturbed(sound, "after", fault=calm, checkpoint=tmp_path) == sound(untracked, calm, "after")
    assert verdicts == ["exact"]


def test_a_damaged_fingerprint_is_left_out():
    kept, read = Fingerprints(), Fingerprints()
    kept.add(7, 0, {"batch": 12345})
    text = kept.encoded(7, [0, 1])
    for damaged in (text[:-9], text.replace("12345", "12346"), "[]", "", b"\xff"):
        read.adopt(7, damaged)
    assert read.of(7, 0) == {}
    read.adopt(7, text)
    assert read.of(7, 0) == {"batch": 12345}


def test_each_element_of_a_large_batch_counts():
    def checksum(batch):
        return tuple(fingerprint.of_batch("loader", 0, batch)["checksums"].values())

    batch = {"inputs": torch.zeros(512, 1024), "names": ["a"] * 100}
    seen = {checksum(batch)}
    batch["inputs"][300, 777] = 1e-30
    seen.add(checksum(batch))
    batch["names"][99] = "b"
    assert len(seen | {checksum(batch)}) == 3
    assert [*{0, 8}] != [*{8, 0}] and checksum([{0, 8}]) == checksum([{8, 0}]) != checksum([{8, 1}])


def update_with(*gradients):
    parameters = [torch.nn.Parameter(torch.zeros_like(each.to_dense())) for each in gradients]
    for parameter, gradient in zip(parameters, gradients, strict=True):
        parameter.grad = gradient
    names = dict(zip(map(id, parameters), itertools.cycle("abc"), strict=False))
    return json.loads(json.dumps(fingerprint.of_update("optimizer", torch.optim.SGD(parameters), names, {})))


@pytest.mark.parametrize("dtype", [torch.float64, torch.float32, torch.bfloat16, torch.float16, torch.complex64])
def test_rounding_is_tolerated_and_a_sign_or_a_factor_is_not(dtype):
    generator = torch.Generator().manual_seed(0)
    large, noise, other_noise = (torch.randn(2000, generator=generator) + 0.3 for _ in range(3))
    rounded = large * (1 + torch.finfo(dtype).eps / 2 * noise.clamp(-1, 1).double())
    then = update_with(large.to(dtype), (1e-8 * noise).to(dtype))

    def result(first, second=noise):
        return fingerprint.compared(then, update_with(first.to(dtype), (1e-8 * second).to(dtype))).result

    assert result(large) is Result.EXACT
    assert result(rounded, other_noise) is Result.CLOSE
    assert [result(-large), result(1.05 * large), result(large * math.nan)] == [Result.DIFFERS] * 3


def test_sparse_gradients_are_compared_and_an_overflow_repeats():
    sparse, overflow = torch.eye(3).to_sparse(), torch.tensor([math.inf, math.nan])
    then = update_with(sparse, overflow)
    assert fingerprint.compared(then, update_with(sparse, overflow)).result is Result.EXACT
    assert fingerprint.compared(then, update_with(2 * sparse, overflow)).result is Result.DIFFERS


def with_labels(track, fault, epochs, names):
    model, optimizer, _ = parts()
    labels = {name: number for number, name in enumerate(names)}
    loader = DataLoader(
        "abab", 2, collate_fn=lambda rows: (torch.eye(2, 4), torch.tensor([[labels[each]] for each in rows]).float())
    )
    for _ in track(model, optimizer, loader).range(epochs):
        for batch in loader:
            update(model, optimizer, batch)


@pytest.mark.slow
@pytest.mark.parametrize("epochs", [1, 2])
@pytest.mark.parametrize(("names", "told"), [("ab", "^exact$"), ("ba", "another order, for `.*labels")])
@pytest.mark.usefixtures("inexact")
def test_a_resume_after_the_last_loop_compares_what_the_set_up_has_computed(verdicts, tmp_path, epochs, names, told):
    disturbed(with_labels, 1, "ab", checkpoint=tmp_path)
    disturbed(with_labels, epochs, names, checkpoint=tmp_path)
    assert len(verdicts) == 1 and re.search(told, verdicts[0])


@pytest.mark.usefixtures("inexact")
def test_a_load_state_dict_that_drops_the_moments_is_found_without_a_repeated_step(verdicts, tmp_path):
    class Forgetful(torch.optim.Adam):
        def state_dict(self):
            return super().state_dict() | {"state": {}}

    def script(track, fault):
        model, _, loader = parts()
        optimizer = Forgetful(model.parameters())
        for _ in track(model, optimizer).range(1):
            update(model, optimizer, loader.dataset[:4])

    for _ in range(2):
        disturbed(script, checkpoint=tmp_path)
    assert verdicts[0].startswith("`optimizer.state['0.weight']['step']` is not as saved")


@pytest.mark.parametrize(
    ("then", "now", "is_different"),
    [
        (["cat", "dog"], ["dog", "cat"], True),
        ({"cat": 0, "dog": 1}, {"dog": 0, "cat": 1}, True),
        ({"cat": 0, "dog": 1}, {"dog": 1, "cat": 0}, False),
        ([30, 60], [60, 120], False),
        ([(f"/a/{n}.png", n) for n in range(99)], [(f"/b/{n}.png", n) for n in range(99)], False),
        (list(range(9999)), list(range(1, 10000)), True),
        (np.eye(3), np.eye(3)[::-1], True),
        (torch.zeros(1).expand(10**6, 10**6), torch.ones(1).expand(10**6, 10**6), True),
    ],
)
def test_other_data_differs_and_an_edited_setting_or_another_folder_does_not(then, now, is_different):
    assert differs(digest(then), digest(now)) == is_different


@pytest.mark.slow
def test_the_split_of_an_arrow_dataset_is_compared():
    rows = pytest.importorskip("datasets", reason="datasets is not installed").Dataset.from_dict(
        {"text": [*"abcdefgh"]}
    )
    first, same, other = (digest(rows.train_test_split(2, seed=seed)["train"]) for seed in (0, 0, 1))
    assert (differs(first, same), differs(first, other)) == (False, True)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("loses", "told"), [(False, "close"), (True, "`exp_avg` of 'optimizer' has the norm 0 before")]
)
@pytest.mark.usefixtures("inexact")
def test_with_nondeterministic_kernels_lost_moments_differ_and_noise_does_not(verdicts, monkeypatch, loses, told):
    def script(track, fault):
        (model, optimizer, loader), is_restarted = parts(), bool(entry())
        for step in track(model, optimizer).range(6):
            if loses and is_restarted:
                for each in optimizer.state.values():
                    each["exp_avg"].zero_()
            optimizer.zero_grad()
            (loss_of(model, loader.dataset[:8]) * (1 + 1e-3 * is_restarted)).backward()
            optimizer.step()
            if step == 4:
                fault()

    monkeypatch.setattr(fingerprint, "_is_deterministic", lambda _: False)
    disturbed(script, savepoint_every=3)
    assert len(verdicts) == 1 and verdicts[0].startswith(told)


def test_other_numbers_of_a_restart_leave_the_verdict_open():
    def result(results, is_new_launch=False, **found):
        return verdict(results, Context(verified=["weights"], **found), is_new_launch=is_new_launch).result

    assert [result({}, each, changed="`scale`") for each in (False, True)] == [Result.UNCHECKED, Result.EXACT]


@pytest.mark.parametrize(("warn_only", "tolerance"), [(False, 1e-5), (True, 2e-2)])
def test_kernels_that_only_warn_count_as_nondeterministic(monkeypatch, warn_only, tolerance):
    monkeypatch.setattr(torch, "are_deterministic_algorithms_enabled", lambda: True)
    monkeypatch.setattr(torch, "is_deterministic_algorithms_warn_only_enabled", lambda: warn_only)
    assert fingerprint._tolerance(SimpleNamespace(is_cpu=False, dtype=torch.float32)) == tolerance
