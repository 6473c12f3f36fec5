"""What a job of a release wrote while its store moved opens whole."""

import json

import pytest

from coxless.launcher.failover import board
from coxless.launcher.failover.access import is_store_of
from coxless.launcher.failover.fence_rules import Fence
from coxless.launcher.failover.terms import Term
from coxless_traces.recordings.files import read_folder
from coxless_traces.recordings.ranks import FOREVER, recordings_of
from coxless_traces.validate.moves import untangled
from tests.releases import unpack
from tests.releases.job import UPDATES
from tests.releases.test_files import admitted_and_reported, each_stored


@pytest.mark.slow
@each_stored("moved_recording.tar.xz")
def test_the_recording_is_admitted_line_by_line_with_one_move_that_both_survivors_follow(stored, tmp_path):
    unpack(stored, tmp_path)
    verdict, done = admitted_and_reported(folder := tmp_path / "recording", tmp_path)
    assert not verdict.void and verdict.updates == UPDATES and "rank 0" in done.output
    recordings, flaws = recordings_of([each for each in read_folder(folder)[0] if each.name.startswith("rank")])
    stores = {one.rank: list(dict.fromkeys(name for _, name, _ in one.stores)) for one in recordings}
    old, new = stores[1]
    assert (stores, flaws) == ({0: [old], 1: [old, new], 2: [old, new]}, [])
    assert len(untangled(recordings, [FOREVER] * 3).moves) == 1


@each_stored("moved_store.json")
def test_the_term_in_the_new_store_is_read_with_all_its_fields_and_names_that_store(stored):
    records = json.loads(stored.read_text())
    term, beat = board.parsed(Term, records[board.TERM]), board.parsed(board.Beat, records[board.BEAT])
    as_stored = term._replace(roster=term.roster._replace(fence=term.roster.fence[: Fence.older_length()]))
    assert records[board.TERM] in (json.dumps(term), json.dumps(as_stored))
    assert is_store_of(term, beat)
    assert term.generation == 1 and term.store != term.endpoint
    assert sorted(each.first_rank for each in term.voters) == [1, 2]
    assert term.roster.fence.server == term.server
