"""The data beside a training: when it is copied, what is said of its cost, and tensors that cannot be read."""

import itertools
import types
from functools import partial

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from coxless.savepoints.inferred_state.parts.variables import VariablesPart
from coxless.savepoints.inferred_state.variables import in_place
from coxless.savepoints.inferred_state.variables.attributes import Attributes
from coxless.savepoints.inferred_state.variables.costs import Costs
from coxless.savepoints.rank.parts.part import LoopStart
from coxless.savepoints.rank.resumes.fingerprint import of_state
from tests.impl.savepoints.rank.resumes.conftest import launch  # noqa: F401
from tests.impl.savepoints.rank.resumes.tables import rows
from tests.impl.savepoints.rank.tracked.conftest import warned  # noqa: F401
from tests.impl.savepoints.rank.tracked.kit import calm, disturbed


class Copies(TorchDispatchMode):
    count = 0

    def __torch_dispatch__(self, function, types, arguments=(), options=None):
        self.count += "copy" in str(function) or "clone" in str(function)
        return function(*arguments, **options or {})


@pytest.mark.parametrize(("resume", "copied"), [(None, 0), ("a resume", 1)])
def test_a_tensor_is_copied_only_if_its_changes_may_have_to_be_taken_back(resume, copied):
    table = torch.zeros(1000)
    with Copies() as copies:
        attributes = Attributes({"table": table}, alone=False)
        VariablesPart().begin_loop(LoopStart(0, "", attributes, None), resume)
    unchanged = attributes.state_dict()
    table += 1
    attributes.load_state_dict(unchanged)
    assert (copies.count, table[0]) == (copied, 1 - copied)


@pytest.mark.usefixtures("inexact")
def test_an_output_that_a_cuda_graph_has_overwritten_is_named_and_fails_no_savepoint(warned):  # noqa: F811
    def overwrite(tensor):
        torch._C._set_throw_on_mutable_data_ptr(tensor)  # what a build without CUDA has for that
        with pytest.raises(RuntimeError):
            tensor.untyped_storage().data_ptr()

    def script(track, fault):
        kept = types.SimpleNamespace(stale=torch.ones(3), early=torch.ones(3), steps=0)
        overwrite(kept.stale)
        for step in track().range(3):
            kept.steps += 1
            if step == 0:
                kept.late = torch.ones(3)
            for each in (kept.early, kept.late) if step == 1 else ():
                overwrite(each)
            if step == 2:
                fault()
        return kept.steps

    assert disturbed(script, max_attempts=2) == 3
    for name in ("early", "late"):
        assert f"`kept.{name}` (an output that its CUDA graph has overwritten" in " ".join(warned())


@pytest.mark.parametrize("not_carried", [(), ("rows",)])
def test_slow_comparisons_are_named_once_with_the_option_that_ends_them(not_carried, warned, monkeypatch):  # noqa: F811
    def script(track, fault):
        data = types.SimpleNamespace(rows=[[number] for number in range(5000)], not_carried=not_carried)
        for step in track().range(3):
            assert data.rows[step]

    monkeypatch.setattr(in_place, "Costs", partial(Costs, itertools.count().__next__))
    disturbed(script, fault=calm)
    said = [each for each in warned() if "to look for changes" in each]
    assert len(said) == (not not_carried)
    assert all(words in each for each in said for words in ("`data.rows` (1.00 s)", "2.0 s more", '= ("rows",)'))


def test_one_slow_look_is_no_reason_for_a_warning():
    costs, said = Costs(iter([0, 0.1, 0, 9, 0, 0.1, 0, 9, 0, 8]).__next__), []
    with costs.of_first_look("table"):
        pass
    for _ in range(4):
        costs.begin_savepoint()
        with costs.of_comparison("table"):
            pass
        said.append(bool(costs.warning()))
    assert said == [False, False, False, True]


def test_a_short_tensor_that_the_user_has_edited_is_an_edit_and_not_other_data(launch, warned):  # noqa: F811
    def script(track, fault, steps, second):
        weights, total = torch.tensor([1, second]), 0
        for _ in track().range(steps):
            total += int(weights[1])
        return total

    launch(script, steps=1, second=5)
    assert launch(script, steps=2, second=7) == 12
    assert rows(warned())["weights"][-2:] == ["'tensor([1, 7])'", "applies"]
    assert "other contents" not in " ".join(warned())


def test_the_fingerprint_of_many_small_layers_has_the_norm_of_all():
    moments = [torch.full((size,), number / 4) for number, size in enumerate([3] * 200 + [5, 5000])]
    optimizer = torch.optim.SGD(moments)
    optimizer.state.update({each: {"moment": each} for each in moments})
    assert of_state("", optimizer)["norms"] == {"moment": pytest.approx(torch.cat(moments).double().norm().item())}
