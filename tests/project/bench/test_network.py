"""The benchmark of networks runs, and a pause is what a user waits for."""

import pytest
from bench.network.__main__ import main
from bench.network.jobs import commits_in, longest_gap
from bench.publish import column, lacks
from click.testing import CliRunner


def test_a_pause_spans_the_failed_attempts_and_begins_at_the_last_commit_before_the_fault():
    commits = commits_in(["0 0 3", "20 1 3", "21 2 3", "24 2 3", "27 2 2", "28 3 2", "29 4 2"])
    assert longest_gap(commits, since=21.5) == 7


@pytest.mark.long
@pytest.mark.processes
def test_it_measures_each_row_and_no_step_is_quicker_than_the_network(tmp_path):
    done = CliRunner().invoke(main, ["--repeats", "1", "--out", str(tmp_path)], catch_exceptions=False)
    assert done.exit_code == 0, done.output
    result = (tmp_path / "network.md").read_text()
    assert lacks(result) == []
    assert len(column(result, "the survivors' pause")) == 2
    trips, milliseconds = column(result, "round trips"), column(result, "measured round trip")
    assert len(trips) == 4
    assert min(milliseconds) > 65
    assert min(count * each for count, each in zip(trips, milliseconds, strict=True)) > 65
