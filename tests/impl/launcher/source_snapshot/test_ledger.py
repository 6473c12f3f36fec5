"""The ledger of a machine, and what the machines of a job tell each other of theirs."""

import json
import shutil
from types import SimpleNamespace

import pytest

from coxless.launcher.source_snapshot.inputs import InputAction, digest_of, judge
from coxless.launcher.source_snapshot.keeper import LedgerKeeper
from coxless.launcher.source_snapshot.ledger import Fact, Ledger
from coxless.savepoints.launcher.drivers.cluster.gossip import Gossip, listeners
from coxless.savepoints.launcher.sources import LedgerManifest


def test_the_first_value_wins_also_after_a_torn_line(tmp_path):
    (file := tmp_path / "ledger").write_text('\n["source", "a", "to')
    first, second = Ledger(str(file)), Ledger(str(file))
    assert [first.add(Fact.SOURCE, "a", "one\n\xff"), second.add(Fact.SOURCE, "a", "two")] == ["one\n\xff"] * 2


def test_a_full_disk_is_one_warning(caplog):
    ledger = Ledger("/dev/full")
    assert [ledger.add(Fact.SOURCE, name, "text") for name in "ab"] == ["text", "text"]
    assert caplog.text.count("No space left") == 1


def test_the_ledger_outlives_a_cleaner_of_the_temporary_folder(tmp_path):
    (folder := tmp_path / "run").mkdir()
    keeper = LedgerKeeper(folder / "ledger", ())
    for name in "ab":
        Ledger(keeper.ledger.file).add(Fact.SOURCE, name, "old")
        shutil.rmtree(folder)
        keeper.poll()
    keeper.close()
    assert [Ledger(keeper.ledger.file).add(Fact.SOURCE, name, "new") for name in "ab"] == ["old", "old"]


def test_an_edited_shell_script_is_refused(tmp_path):
    (script := tmp_path / "run.sh").write_text("python train.py --lr 1")
    keeper = LedgerKeeper(tmp_path / "ledger", [str(script)])
    assert keeper.check_programs() == ""
    script.write_text("python train.py --lr 2")
    assert keeper.check_programs().startswith(f"{script} has changed")
    keeper.close()


@pytest.fixture
def machine(tmp_path):
    def call(peer, message, check):
        return json.loads(json.dumps(peer.gossip.answer(json.loads(json.dumps(message)))))

    def make(name, source="old", config="old", *, has_run=True):
        (folder := tmp_path / name).mkdir()
        for file, text in {"model.py": source, "config": config, "ledger": ""}.items():
            (folder / file).write_text(text)
        ledger = Ledger(str(folder / "ledger"))
        if has_run:
            ledger.add(Fact.SOURCE, str(folder / "model.py"), source)
            ledger.add(Fact.INPUT, str(folder / "config"), digest_of(config.encode()))
        gossip = Gossip(LedgerManifest(ledger, str(folder)), call)
        return SimpleNamespace(secret=name, folder=folder, ledger=ledger, gossip=gossip)

    return make


def refusal(joiner, member):
    return joiner.gossip.manifest.join(joiner.gossip.fetch(member, None))


@pytest.mark.parametrize(("other", "file"), [("source", "model.py"), ("config", "config")])
def test_a_joiner_with_another_file_is_refused_also_by_one_that_has_only_joined(machine, other, file):
    first, second, third = machine("a"), machine("b", has_run=False), machine("c", **{other: "new"}, has_run=False)
    assert refusal(second, first) == ""
    assert f"another version of {third.folder / file} than" in refusal(third, second)


def test_files_in_which_the_first_machines_differ_keep_no_joiner_out_and_a_source_is_named(machine):
    first, second = machine("a", "1", "1"), machine("b", "2", "2")
    second.gossip.spread([first])
    assert refusal(machine("c", "3", "3", has_run=False), first) == ""
    assert list(first.ledger[Fact.WARNING]) == [str(first.folder / "model.py")]


def test_what_one_machine_has_written_is_no_edit_on_any(machine):
    ring = [machine(str(place)) for place in range(7)]
    for each in ring:
        (each.folder / "config").write_text("new")
    assert {judge(each.ledger, str(each.folder / "config")) for each in ring} == {InputAction.STOP}
    ring[-1].ledger.add(Fact.WRITTEN, str(ring[-1].folder / "config"))
    for place, each in [*enumerate(ring)] * 3:
        each.gossip.spread(listeners(ring, place))
    assert {judge(each.ledger, str(each.folder / "config")) for each in ring} == {InputAction.GO_ON}
    assert refusal(machine("joiner", config="new", has_run=False), ring[0]) == ""
