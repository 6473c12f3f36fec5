"""A DDP that is made anew goes on as the old one would have."""

import pytest
from torch.nn.parallel import DistributedDataParallel

from coxless.savepoints._internal.pytorch import ddp_buckets
from coxless_traces.testkit.crew import run_plain
from tests.impl.savepoints.rank.ddp.resumed import CASES, all_cases, layouts_and_bytes

pytestmark = [pytest.mark.long, pytest.mark.processes]


def test_new_instances_give_the_bits_of_plain_ddp(coxless_processes):
    ranks = run_plain(coxless_processes, 3, all_cases).results  # the order of summation does not matter with two
    for same in ranks:
        assert [
            (name, stops) for name in CASES for stops, ok in same[name].items() if not ok and stops != "unaided"
        ] == []
    # The cases have teeth. Only a DDP that looks for unused parameters never rebuilds its buckets.
    assert [name for name in CASES if ranks[1][name]["unaided"]] == ["unused parameters"]


def test_a_torch_without_the_private_names_is_refused_with_the_tested_version(monkeypatch):
    monkeypatch.delattr(DistributedDataParallel, "_ddp_init_helper")
    with pytest.raises(RuntimeError, match=r"no _ddp_init_helper.*install torch 2\.16"):
        ddp_buckets.Buckets(None).follow([])


def test_the_layout_is_read_without_a_copy_of_the_gradients(coxless_processes):
    [((layout, size), own)] = run_plain(coxless_processes, 1, layouts_and_bytes).results
    assert size >= 4 * 100 * 101
    assert own == (layout, 0)
