"""What a rank holds between two entries. Within one, FSDP2 gathers a layer at a time."""

from pathlib import Path

import pytest

from coxless_traces.testkit import fail_at, kill_at
from tests.impl.training.elastic.sharded.scripts import PRELOAD


@pytest.mark.processes
@pytest.mark.long
def test_no_rank_holds_or_receives_more_than_its_shard_and_no_old_model_is_left(crew, tmp_path):
    faults = kill_at("place.forward@1", rank=1), fail_at("collective#75", rank=2)
    ended = crew(4, Path(__file__).with_name("large.py"), *faults, replica_size=2, preload=PRELOAD, cwd=tmp_path)
    entries = [[tuple(map(float, line.split())) for line in output.splitlines()] for output in ended.output]
    assert [len(each) for each in entries] == [3] * 4
    for in_memory, transferred, old_objects in (entry for rank in entries for entry in rank[1:]):
        assert 0.5 <= in_memory < 0.55 and transferred < 0.55 and not old_objects
    # Only the ranks with the lost shard had to do with its transfer.
    assert [rank[1][1] >= 0.5 for rank in entries] == [False, True, False, True]
