"""The recordings, traces, state dicts, checkpoints, events and store records that a release wrote open whole."""

import copy
import json
import re
import shutil
from xml.etree import ElementTree

import pytest
import torch
from click.testing import CliRunner
from torch.distributed import HashStore

import coxless
from coxless._internal.processes import ProcessId
from coxless.cli import main
from coxless.events import EVENTS
from coxless.launcher import identity
from coxless.launcher.command_line import script_of
from coxless.launcher.failover import board
from coxless.launcher.failover.access import is_store_of
from coxless.launcher.failover.witness import Witness
from coxless.launcher.records import IDENTITY, Announcement
from coxless.protocol import keys, values
from coxless.savepoints.checkpoints import Folder, listing
from coxless.storage import ownership
from coxless.training import DataParallel
from coxless_model.checker.system import violations
from coxless_model.runs import code_trace, itf
from coxless_traces.validate.verdict import validate
from tests.project.docs.test_formats import check
from tests.releases import RELEASES, job, unpack, version_of


def each_stored(name):
    found = [path for release in RELEASES for path in sorted(release.glob(name))]
    assert found
    return pytest.mark.parametrize("stored", found, ids=lambda path: f"{path.parent.name}-{path.stem}")


def lines_of(*files):
    return [json.loads(line) for file in files for line in file.read_text(encoding="utf-8").splitlines()]


def admitted_and_reported(recording, tmp_path):
    """Check that each line is explained and fits the schema. Return the verdict, and the result of `report`."""
    verdict = validate(recording)
    assert verdict.holds and verdict.explained == verdict.lines > 0
    for line in {frozenset(line): line for line in lines_of(*recording.rglob("*.jsonl"))}.values():  # one of each shape
        check("recording", line)
    done = CliRunner().invoke(main, ["report", str(recording), "-o", str(tmp_path / "report.html")])
    assert done.exit_code == 0, done.output
    return verdict, done


@pytest.mark.slow
@each_stored("recording")
def test_a_recording_with_a_kill_is_admitted_line_by_line_and_gets_its_report(stored, tmp_path):
    verdict, done = admitted_and_reported(stored, tmp_path)
    assert verdict.lines > 50
    assert re.match(r"1 fault cost .*: rank 1 died", done.output)
    assert done.stderr == f"Wrote {tmp_path / 'report.html'}.\n"


@pytest.mark.slow
@each_stored("elastic_recording")
def test_the_recording_of_an_elastic_function_is_admitted_and_gets_its_report(stored, tmp_path):
    # From 0.4.0 on, the function ran on savepoints, and the launcher recorded it.
    assert len(list(stored.glob("training*.jsonl"))) == (2 if version_of(stored.parent) == "0.3.0" else 0)
    for words in (["validate", str(stored)], ["report", str(stored), "-o", str(tmp_path / "report.html")]):
        done = CliRunner().invoke(main, words)
        assert done.exit_code == 0, done.output


@pytest.mark.slow
@each_stored("savepoints_*_recording")
def test_the_recording_of_a_job_with_savepoints_is_admitted_and_its_report_has_the_fault(stored, tmp_path):
    _, done = admitted_and_reported(stored, tmp_path)
    assert "rank 0 was killed by --drill" in done.output and "The resume was exact" in done.output


@pytest.mark.slow
@each_stored("savepoint_traces.tar.xz")
def test_the_traces_of_savepoints_and_mirrors_open_with_all_their_steps_and_their_violation(stored, tmp_path):
    unpack(stored, tmp_path)
    texts = [file.read_text(encoding="utf-8") for file in tmp_path.iterdir()]
    assert len(texts) == (2 if version_of(stored.parent) == "0.4.0" else 3)
    for text in texts:
        written, trace = json.loads(text), itf.loads(text)
        run = itf.executed(trace.system, trace)
        assert len(run.states) == len(written["states"])
        assert written["#meta"]["property"] in dict(violations(trace.system, run.states[-1]))


@pytest.mark.slow
@each_stored("killed_job.tar.xz")
def test_the_folder_of_a_killed_job_opens_with_its_leases_terms_rollback_and_base(stored, tmp_path):
    unpack(stored, tmp_path)
    owner = ownership.read_owner(folder := tmp_path / "checkpoints")
    assert [each.job for each in ownership.read_leases(folder).values()] == [owner.job] * 2
    assert len(Witness(folder).latest().members) == 2
    entries = listing.entries(folder, verify=True)
    assert {(each.integrity, each.notes[-1]) for each in entries} == {("ok", "needs 36 MiB in frozen/")}
    assert {(5, "kept"), (6, "resumes next"), (7, "set aside")} <= {(each.step, each.notes[0]) for each in entries}
    assert Folder(folder, "requeued").take(resume_from="5").saved.step == 6


@each_stored("killed_job_store.json")
def test_a_jobs_identity_still_names_its_store_and_its_command(stored, tmp_path):
    records = json.loads(stored.read_text())
    unpack(stored.with_name("killed_job.tar.xz"), tmp_path)
    term, beat = Witness(tmp_path / "checkpoints").latest(), board.parsed(board.Beat, records[board.BEAT])
    assert is_store_of(term, beat) and not is_store_of(term._replace(job="another"), beat)
    known = board.parsed(Announcement, records[IDENTITY]).of_the_lines
    # The job ran in a temporary folder, so its own command differs in the two paths, and in nothing else.
    for script, differing in (("savepoints_frozen.py", ""), ("other.py", "the script, ")):
        line = identity.line_of("/elsewhere", script_of([script]), [], "/elsewhere/checkpoints")
        assert f"in the checkpoint folder, {differing}the script's folder. " in identity.refusal(known, line)


@pytest.mark.slow
@each_stored("own_code.tar.xz")
def test_the_traces_of_own_code_open_and_are_drawn_with_their_steps_and_their_violation(stored, tmp_path):
    unpack(stored, tmp_path)
    kinds = set()
    for file in tmp_path.glob("*.trace.json"):
        written, trace = json.loads(file.read_text(encoding="utf-8")), code_trace.read(str(file))
        del written["format"]
        assert {name: code_trace.plain(getattr(trace, name)) for name in written} == written
        kinds |= {each.kind for each in trace.events}
        done = CliRunner().invoke(main, ["picture", str(file), "-o", str(picture := file.with_suffix(".svg"))])
        assert done.exit_code == 0, done.output
        drawn = " ".join(" ".join(ElementTree.parse(picture).getroot().itertext()).split())
        steps = [each.what for each in trace.events if each.kind in ("blocks", *code_trace.FAULTS)]
        assert [each for each in (*steps, trace.wrong) if each not in drawn] == []
    assert kinds >= {"call", "blocks", "wakes", "enters", "delay", "crash", "restart"}


@pytest.mark.long_after_first
@pytest.mark.processes
@pytest.mark.usefixtures("loopback")
@each_stored("own_code.tar.xz")
def test_the_traces_of_own_code_replay_on_a_real_store_and_their_faults_still_break_the_program(
    stored, tmp_path, monkeypatch
):
    unpack(stored, tmp_path)
    monkeypatch.chdir(tmp_path)
    traces = {file.name: json.loads(file.read_text(encoding="utf-8")) for file in tmp_path.glob("*.trace.json")}
    assert len(traces) == 3
    for name, written in traces.items():
        for code in ([], ["--code", written["code"]]):
            done = CliRunner().invoke(main, ["replay", name, *code])
            assert done.exit_code == 0, done.output
            assert f"The property '{written['broken']}' is violated: {written['wrong']}." in done.output
            assert "has given the same reply to each call" in done.output and "other store calls" not in done.output


def assert_goes_on_as_plain_torch(trainer, saved):
    model, optimizer, scheduler = job.build()
    for thing, name in ((model, "model"), (optimizer, "optimizer"), (scheduler, "scheduler")):
        thing.load_state_dict(copy.deepcopy(saved[name]))
    positions = []
    trainer.local("model", "optimizer", "scheduler")  # the reference
    for step in trainer.steps(job.UPDATES + 3):
        positions.append(step.position)
        job.backward(trainer.model, step.shard(job.batch(step.position)))
        optimizer.zero_grad()
        job.backward(model, job.batch(step.position))
        optimizer.step()
        scheduler.step()
    assert positions == [job.UPDATES, job.UPDATES + 1, job.UPDATES + 2]
    torch.testing.assert_close(trainer.model.state_dict(), model.state_dict(), rtol=0, atol=0)
    torch.testing.assert_close(trainer.optimizer.state_dict()["state"], optimizer.state_dict()["state"], rtol=0, atol=0)
    assert trainer.scheduler.state_dict() == scheduler.state_dict()


@pytest.mark.slow
@each_stored("state_dict.pt")
def test_the_training_goes_on_from_a_state_dict(stored):
    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        trainer = DataParallel(crew, *job.build())
        trainer.load_state_dict(torch.load(stored))
        assert_goes_on_as_plain_torch(trainer, torch.load(stored))


@pytest.mark.slow
@each_stored("checkpoints")
def test_the_training_goes_on_from_a_folder_of_checkpoints(stored, tmp_path):
    folder = shutil.copytree(stored, tmp_path / "checkpoints")
    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        trainer = DataParallel(crew, *job.build(), checkpoint=folder)
        assert_goes_on_as_plain_torch(trainer, torch.load(stored.parent / "state_dict.pt"))


@pytest.mark.slow
@each_stored("checkpoints")
def test_a_checkpoint_opens_in_a_script_that_has_since_begun_to_keep_values(stored, tmp_path):
    folder = shutil.copytree(stored, tmp_path / "checkpoints")
    with coxless.join(HashStore(), rank=0, world_size=1) as crew:
        trainer = DataParallel(crew, *job.build(), checkpoint=folder)
        kept = trainer.keep(best=9.0, losses=[])
        assert_goes_on_as_plain_torch(trainer, torch.load(stored.parent / "state_dict.pt"))
    assert (kept.best, kept.losses) == (9.0, [])
    assert torch.load(max(folder.glob("position-*.pt")))["values"] == {"best": 9.0, "losses": []}


@each_stored("leased_folder.tar.xz")
def test_the_leases_of_killed_ranks_are_read_with_all_their_fields(stored, tmp_path):
    unpack(stored, tmp_path)
    owner, leases = ownership.read_owner(folder := tmp_path / "checkpoints"), ownership.read_leases(folder)
    assert owner.job and owner.crew and (owner.run, owner.ended) == ("leased", False)
    assert len({each.process.pid for each in leases.values()}) == 2
    for name, lease in leases.items():
        job_name, crew, run, host, process, place, store, timeout, stage, renewals = lines_of(folder / name)[0]
        assert (lease.job, lease.crew, lease.run) == (job_name, crew, run) == (owner.job, owner.crew, owner.run)
        assert (lease.host, lease.folder, lease.store) == (host, place, store)
        assert [lease.process.pid, lease.process.scope, lease.process.started] == process
        assert (lease.timeout, lease.stage, lease.renewals) == (timeout, stage, renewals)
        assert lease.stage is ownership.Stage.RUNNING


@pytest.mark.long_after_first
@pytest.mark.slow
@each_stored("leased_folder.tar.xz")
def test_a_new_job_waits_out_the_leases_of_killed_ranks_and_trains_on(stored, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(ProcessId, "is_alive", lambda _: None)  # also on the machine of the capture
    unpack(stored, tmp_path)
    old = ownership.read_leases(folder := tmp_path / "checkpoints")
    with coxless.join(HashStore(), rank=0, world_size=1, run_id="next") as crew:
        trainer = DataParallel(crew, *job.build(), checkpoint=folder)
        assert_goes_on_as_plain_torch(trainer, torch.load(tmp_path / "state_dict.pt"))
    assert any(f"{lease} holds a lease on {folder}: waiting up to 4 s" in caplog.text for lease in old.values())
    assert not old.keys() & ownership.read_leases(folder).keys()
    assert ownership.read_owner(folder).run == "next"
    assert max(folder.glob("position-*.pt")).name == f"position-{job.UPDATES + 3:09}.pt"


@pytest.mark.slow
@each_stored("*events.jsonl")
def test_stored_events_have_todays_names_and_fields(stored):
    events = lines_of(stored)
    usual = {"epoch_began", "rank_restarted", "recovered"}
    expected = {"savepoint_committed", "savepoint_resumed"} if stored.name.startswith("savepoints") else usual
    assert expected <= {event["event"] for event in events} <= EVENTS.keys()
    for event in events:
        check("events", event)


@each_stored("store.json")
def test_the_records_of_a_store_are_parsed_and_written_back_the_same(stored):
    held = {key.rpartition("/")[2]: value for key, value in json.loads(stored.read_text()).items()}
    record = values.parse_record(held[keys.REGISTER])
    assert (record.iteration, record.committed, str(record)) == (3, False, held[keys.REGISTER])
    members = values.parse_members(record.epoch, held[keys.members(record.epoch)])
    assert members == ((record.winner, True),)
    assert values.encode_members(members) == held[keys.members(record.epoch)]
    assert values.parse_signatures(2, held[keys.arrived(2)]) == ((record.winner, "f"),)
    heartbeat = keys.heartbeat(record.winner)
    assert isinstance(values.parse_heartbeat(heartbeat, held[heartbeat]), values.Beat)
