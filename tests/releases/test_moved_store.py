"""What a job of a release wrote while its store moved opens whole."""

import json

import pytest
from click.testing import CliRunner

from coxless.cli import main
from coxless.launcher.failover import board
from coxless.launcher.failover.access import is_store_of
from coxless.launcher.failover.terms import Term
from coxless_traces.recordings.files import read_folder
from coxless_traces.recordings.ranks import FOREVER, recordings_of
from coxless_traces.validate.moves import untangled
from coxless_traces.validate.verdict import validate
from tests.project.docs.test_formats import check
from tests.releases import unpack
from tests.releases.job import UPDATES
from tests.releases.test_files import each_stored, lines_of


@pytest.mark.slow
@each_stored("moved_recording.tar.xz")
def test_the_recording_is_admitted_line_by_line_with_one_move_that_both_survivors_follow(stored, tmp_path):
    unpack(stored, tmp_path)
    verdict = validate(folder := tmp_path / "recording")
    assert verdict.holds and not verdict.void
    assert (verdict.explained, verdict.updates) == (verdict.lines, UPDATES)
    for line in {frozenset(line): line for line in lines_of(*folder.iterdir())}.values():  # one of each shape
        check("recording", line)
    recordings, flaws = recordings_of([each for each in read_folder(folder)[0] if each.name.startswith("rank")])
    stores = {one.rank: list(dict.fromkeys(name for _, name, _ in one.stores)) for one in recordings}
    old, new = stores[1]
    assert (stores, flaws) == ({0: [old], 1: [old, new], 2: [old, new]}, [])
    assert len(untangled(recordings, [FOREVER] * 3).moves) == 1
    done = CliRunner().invoke(main, ["report", str(folder), "-o", str(tmp_path / "report.html")])
    assert done.exit_code == 0, done.output
    assert "Rank 0" in done.output


@each_stored("moved_store.json")
def test_the_term_in_the_new_store_is_read_with_all_its_fields_and_names_that_store(stored):
    records = json.loads(stored.read_text())
    term, beat = board.parsed(Term, records[board.TERM]), board.parsed(board.Beat, records[board.BEAT])
    assert json.dumps(term) == records[board.TERM]
    assert is_store_of(term, beat)
    assert term.generation == 1 and term.store != term.endpoint
    assert sorted(each.first_rank for each in term.voters) == [1, 2]
    assert term.roster.fence.server == term.server
