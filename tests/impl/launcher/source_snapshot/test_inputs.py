"""Which changes of a file stop a restart. The audit hook cannot be removed, so two processes serve all cases."""

import json
import os
import subprocess
import sys
from datetime import timedelta
from pathlib import Path

import pytest

from coxless.launcher.source_snapshot.inputs import InputAction, judge
from coxless.launcher.source_snapshot.ledger import Fact
from coxless.launcher.supervisor import Supervisor, backoff
from coxless.savepoints.launcher.extension import Savepoints
from tests.impl.savepoints.jobs import Job

pytestmark = pytest.mark.processes

SCRIPT = """
import argparse, configparser, contextlib, json, os, runpy, shutil, sys, tarfile, tempfile, tomllib
from pathlib import Path
import library
from coxless.launcher.source_snapshot import inputs
from coxless.launcher.source_snapshot.process import source_snapshot

judge = inputs.may_go_on
inputs.may_go_on = lambda *arguments: judge(*arguments) or True
home = os.getcwd()
for phase in json.loads(sys.argv[1]):
    for name, code in phase.items():
        os.chdir(os.path.join(home, name))
        exec(code)
    source_snapshot().stage = lambda: inputs.Stage(replays=False, in_loop=True)
"""
READ, EDIT = "Path('c').read_text()", "echo 'a = 2' > c"
STOP, WARN, GO_ON = [Fact.REFUSAL], [Fact.WARNING], []
CASES = {
    # name: the set-up, the loop, what the user does, the result. Each begins with the files c and d/c.
    "pathlib": (READ, "", EDIT, STOP),
    "toml": ("tomllib.load(open(b'c', 'rb'))", "", EDIT, STOP),
    "argparse": ("argparse.ArgumentParser(fromfile_prefix_chars='@').parse_known_args(['@c'])", "", EDIT, STOP),
    "python": ("runpy.run_path('c')", "", EDIT, STOP),
    "by a library": ("library.load('c')", "", EDIT, STOP),
    "replaced": (READ, "", "echo 'a = 2' > n; touch -r c n; mv n c", STOP),
    "through a copy": ("open(shutil.copy('c', 'copy')).read()", "", EDIT, STOP),
    "copied in the loop": (READ, "shutil.copy('c', 'copy')", EDIT, STOP),
    "beside a temporary file": (READ, "tempfile.TemporaryFile(dir='.')", EDIT, STOP),
    "after a dataset": (f"for each in Path('d').iterdir(): each.read_text()\n{READ}", "", EDIT, STOP),
    "large": (READ, "", "echo more >> c", STOP),
    ".hidden": (READ, "", EDIT, STOP),
    "read in the loop too": (READ, READ, EDIT, STOP),
    "binary": (READ, "", EDIT, WARN),
    "made by a program": ("os.system('echo $$ > n'); open('n').read()", "", "", WARN),
    "touched": (READ, "", "touch c; cp c n; mv n c", GO_ON),
    "read in the loop only": ("", READ, EDIT, GO_ON),
    "written": (READ, "Path('c').write_text('b')", "", GO_ON),
    "appended to": (f"{READ}; log = open('c', 'a')", "print(file=log, flush=True)", "", GO_ON),
    "written atomically": (READ, "Path('n').write_text('b'); os.replace('n', 'c')", "", GO_ON),
    "written by a worker": (READ, "os.fork() or os._exit(Path('c').write_text('b')); os.wait()", "", GO_ON),
    "written through a link": (READ, "os.symlink('c', 'n'); Path('n').write_text('b')", "", GO_ON),
    "consumed": (f"os.path.exists('c') and {READ}", "os.remove('c')", "", GO_ON),
    "rotated": ("os.path.exists('d/c') and open('d/c')", "shutil.rmtree('d')", "", GO_ON),
    "archived": ("tarfile.open('t', 'w').add('c'); shutil.copy('c', 'copy')", "", EDIT, GO_ON),
    ".cache": ("library.load('c')", "", EDIT, GO_ON),
    ".git": (READ, "", EDIT, GO_ON),
    "no file": ("with contextlib.suppress(IsADirectoryError): open('d')", "", "touch d/n", GO_ON),
}


def test_a_restart_stops_for_an_edit_and_for_nothing_that_the_job_has_done(starts):
    starts.write({f"{name}/{file}": "a = 1\n" for name in CASES for file in ("c", "d/c")})
    starts.write({f"after a dataset/d/{number}.txt": "" for number in range(300)})
    starts.write({"large/c": "a" * (2 << 20), "binary/c": "\0"})
    starts.write({"train.py": SCRIPT, "site/library.py": "def load(name): return open(name).read()"})
    set_up, loop, edits, expected = ({name: case[nth] for name, case in CASES.items()} for nth in range(4))
    assert starts.start("train.py", json.dumps([set_up, loop])) == (0, "", "")
    for name, edit in edits.items():
        subprocess.run(["sh", "-c", edit], cwd=name, check=True)
    assert starts.start("train.py", json.dumps([set_up])) == (0, "", "")

    (ledger := starts.keeper.ledger).refresh()
    found = [(Path(os.path.relpath(path)).parts[0], fact) for fact in STOP + WARN for path in ledger[fact]]
    assert {name: [fact for of, fact in found if of == name] for name in CASES} == expected
    assert sum(path.endswith(".txt") for path in ledger[Fact.INPUT]) == 256


@pytest.mark.long
def test_the_writes_of_a_spawned_worker_are_the_jobs(starts):
    script = """
        import multiprocessing, pathlib
        open("config").read(), open("cache").read()
        if __name__ == "__main__":
            with multiprocessing.get_context("spawn").Pool(1) as pool:
                pool.apply(pathlib.Path("cache").write_text, ["new"])
        """
    starts.write({"train.py": script, "config": "old", "cache": "old"})
    assert starts.start("train.py") == (0, "", "")
    starts.write({"config": "new"})
    (ledger := starts.keeper.ledger).refresh()
    assert [judge(ledger, os.path.abspath(each)) for each in ("config", "cache")] == [
        InputAction.STOP,
        InputAction.GO_ON,
    ]


@pytest.mark.long
def test_a_job_without_savepoints_goes_on_and_names_the_file(starts, caplog):
    for text in ("old", "new"):
        starts.write({"config": text})
        assert starts.start("-c", "print(open('config').read())", has_savepoints=False) == (0, f"{text}\n", "")
    assert (starts.keeper.poll(), caplog.text.count("config has changed")) == ("", 1)


@pytest.mark.parametrize("edit", ["echo second > config", "rm config"])
def test_the_launcher_ends_the_job_before_the_restart_has_used_the_file(starts, edit, caplog):
    script = f"""
        import os
        print(open("config").read() if os.path.exists("config") else "default")
        os.system({edit!r})
        os.kill(os.getpid(), 9)
        """
    starts.write({"train.py": script, "config": "first"})
    environment, lines = starts.environment | {"COXLESS_USES_SAVEPOINTS": "1"}, []
    supervisor = Supervisor(
        [sys.executable, "train.py"],
        ranks=1,
        extension=Savepoints,
        store=f"file://{starts.folder}/store",
        restart=backoff(1, first=timedelta(0)),
        environment=environment,
        on_line=lambda *line: lines.append(line[2]),
    )
    assert (supervisor.run(), lines) == (1, ["first"])
    assert f"the job ends: {starts.folder / 'config'} has changed" in caplog.text


@pytest.mark.long
def test_a_restart_that_goes_on_with_a_changed_file_is_not_called_exact(starts):
    script = """
        import os, coxless
        open("table", "rb").read()
        for step in coxless.track().range(3):
            if step == 2 and not coxless.job_info().restarted:
                os.system("echo more >> table")
                os.kill(os.getpid(), 9)
        """
    starts.write({"train.py": script, "table": "\0"})
    job = Job(starts.folder / "train.py", 1, starts.folder, every=1).run()
    assert (job.code, job.told("resume_checked", "result")) == (0, ["amended"]), job.errors
