"""Stores a release's interface, and files that it writes: `python -m tests.releases.capture COMMIT [SCRIPT...]`.

Run it once for each release, and commit the result. The programs move on from the release before, whose interface is
deleted. Each SCRIPT is a further program. Only this script needs the git history.
"""

import ast
import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
from collections import defaultdict
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
from torch.distributed import TCPStore

from coxless.launcher.failover.board import BEAT, TERM
from coxless.launcher.records import IDENTITY
from coxless.stores.server import start_server
from tests.project.tiers.polling import until
from tests.releases import LAST, unpack
from tests.releases.job import UPDATES
from tests.releases.programs import running

HERE = Path(__file__).parent
PARTS = ("impl", "model", "traces")
DESCRIBE = """
import json, pathlib, sys, interface
entries = interface.describe(json.load(sys.stdin), pathlib.Path("pyproject.toml"))
print("{" + ",".join(f"\\n{json.dumps(key)}: {json.dumps(value)}" for key, value in entries.items()) + "\\n}")
"""
STORE_RECORDS = """
import json, coxless
from torch.distributed import HashStore
with coxless.join(store := HashStore(), rank=0, world_size=1) as crew:
    for ok in (True, True, False):
        crew.advance(ok)
    while not any("heartbeat_" in key for key in store.list_keys()):
        crew.send_heartbeat()
    print(json.dumps({key: store.get(key).decode() for key in sorted(store.list_keys())}, indent=1))
"""
VERSION = "import coxless; print(getattr(coxless, '__version__', ''))"
RESUME_FROM = defaultdict(lambda: 7, lightning_trainer=9)
"""The first checkpoint from this position on is stored. It is meant to lie within an epoch, and not the first."""
RECORDED = ("savepoints_ddp", "savepoints_machines")
"""The programs of which a recording and the events are stored, with a kill."""
COUNTEREXAMPLES = ("savepoints:await_unpin", "mirrors:mirror_first", "failover:ask_folder")
"""Mutants whose traces are stored: the corpus has none of these models."""
IDENTITIES = (IDENTITY, BEAT)
"""The keys of the store that tell one job from another."""
OWN_CODE = ("naive.py:train", "naive.py:own_keys", "naive.py:one_winner --crashes 1 --restarts 1")
"""Searches in `examples/own_code` that fail: without a fault, after a delay, and after a crash."""


def public_names(tree):
    """What a package lists in `__all__`, what the README or a page names, and what an example imports."""
    names = set()
    for part in PARTS:
        for path in (tree / part).rglob("__init__.py"):
            package = ".".join(path.parent.relative_to(tree / part).parts)
            for listed in re.findall(r"^__all__ = (\[.*?\])", path.read_text(), re.M | re.S):
                names |= {f"{package}.{name}" for name in ast.literal_eval(listed)}
    for path in (tree / "README.md", *tree.glob("docs/**/*.md"), *tree.glob("examples/**/*.py")):
        text = re.sub(r"<!-- generated: result .*?<!-- end -->", "", path.read_text(), flags=re.S)
        for module, imported in re.findall(r"from (coxless[\w.]*) import (\([^)]*\)|\w+(?:, \w+)*)", text):
            names |= {f"{module}.{name}" for name in re.findall(r"\w+", imported)}
        if path.suffix == ".md":
            names |= set(re.findall(r"\bcoxless\w*(?:\.[A-Za-z]\w*)+", text))
    return sorted(names)


def capture_program(script: Path, work: Path, environment: dict[str, str]) -> None:
    """Store what the script gives, one of its checkpoints, and how many updates follow that one."""
    whole = running.run(script, work / "whole", environment)
    stored = {"whole": whole}
    checkpoints = work / "whole" / running.CHECKPOINTS
    if running.has_savepoints(script):  # not each step is written, so a job fails where one is wanted
        failing = environment | {"FAIL_AFTER": str(RESUME_FROM[script.stem])}
        running.launch(script, work / "failed", failing, "--savepoint-every=1", code=1)
        checkpoints = work / "failed" / running.CHECKPOINTS
    if script.stem in RECORDED:
        files = {"COXLESS_TRACE": "recording", "COXLESS_EVENTS": "events.jsonl"}
        paths = {name: str(script.parents[1] / f"{script.stem}_{file}") for name, file in files.items()}
        running.launch(script, work / "drill", environment | paths, "--savepoint-every=3", "--drill")
    saved = {int(path.name.split("-")[1].removesuffix(".pt")): path for path in checkpoints.glob("[ps]*-[0-9]*")}
    if saved:
        chosen = min(position for position in saved if position >= RESUME_FROM[script.stem])
        others = {path.name for position, path in saved.items() if position != chosen}
        with tarfile.open(running.checkpoint_of(script), "w:xz") as archive:
            archive.add(
                checkpoints,
                running.CHECKPOINTS,
                filter=lambda entry: None if Path(entry.name).name in others else entry,
            )
        resumed = running.run(script, work / "resumed", environment, running.checkpoint_of(script))
        stored["updates after the checkpoint"] = left = len(resumed[0]["losses"])
        running.assert_same(resumed, running.last_updates(whole, left))
    running.result_of(script).write_text(json.dumps(stored) + "\n")


def free_endpoint() -> str:
    with socket.create_server(("127.0.0.1", 0)) as free:
        return f"127.0.0.1:{free.getsockname()[1]}"


def records_of_a_job(endpoint: str, names: tuple[str, ...] = IDENTITIES) -> dict[str, str]:
    """These records of a store, without the prefix of the run. Empty until all are there."""
    host, port = endpoint.split(":")
    store = TCPStore(host, int(port))
    found = {name: store.get(key).decode() for key in store.list_keys() for name in names if key.endswith(name)}
    return found if len(found) == len(names) else {}


def capture_killed_job(script: Path, work: Path, environment: dict[str, str]) -> None:
    """Store the folder of two machines that were killed at step 6, after a rollback from step 7 to step 5.

    The records of their store are kept too. They have the job's identity.
    """
    for updates in (5, 2):  # each launch leaves a checkpoint of its last step
        running.launch(script, work, environment | {"FAIL_AFTER": str(updates)}, "--savepoint-every=1", code=1)
        for losses in work.glob("losses*.txt"):
            losses.unlink()
    endpoint = free_endpoint()
    line = f"--nnodes=2 --nproc-per-node=1 --rdzv-endpoint={endpoint} --checkpoint={running.CHECKPOINTS}"
    line += " --resume-from=5 --savepoint-every=1"
    folder = work / running.CHECKPOINTS
    before = len(list(folder.glob("*6/**/manifest.json")))
    with ExitStack() as stack:
        for node in range(2):
            words = [sys.executable, "-m", "coxless", "run", *line.split(), f"--node-rank={node}", script.name]
            launcher = stack.enter_context(subprocess.Popen(words, cwd=work, env=environment | {"PAUSE": "1"}))
            stack.callback(launcher.kill)
        until(lambda: list(folder.glob(".lease-*"))[1:] and list(folder.glob("*6/**/manifest.json"))[before:])
        records = until(lambda: records_of_a_job(endpoint))
    (script.parents[1] / "killed_job_store.json").write_text(json.dumps(records, indent=1) + "\n")
    with tarfile.open(script.parents[1] / "killed_job.tar.xz", "w:xz") as archive:
        archive.add(folder, running.CHECKPOINTS)


def capture_programs(folder: Path, work: Path, environment: dict[str, str], further: list[str]) -> None:
    """The programs stay the same but for the upgrade steps, so they can resume the checkpoints of every release."""
    running.copy_programs(LAST / "programs", folder / "programs")
    for script in further:
        shutil.copy(script, folder / "programs")
    (folder / "results").mkdir()
    for script in running.scripts(folder):
        capture_program(script, work / script.stem, environment)
    capture_killed_job(folder / "programs/savepoints_frozen.py", work / "killed", environment)


def capture_counterexamples(archive: Path, work: Path, environment: dict[str, str]) -> None:
    work.mkdir()
    for mutant in COUNTEREXAMPLES:
        done = subprocess.run([sys.executable, "-m", "coxless", "check", mutant], cwd=work, env=environment)
        assert done.returncode == 1, mutant
    with tarfile.open(archive, "w:xz") as traces:
        for path in sorted(work.glob("*.itf.json")):
            traces.add(path, path.name)


def capture_own_code(archive: Path, examples: Path, environment: dict[str, str]) -> None:
    """Store the failures that `coxless hypothesis --code` saves, and the program that it has run."""
    for search in OWN_CODE:
        words = [sys.executable, "-m", "coxless", "hypothesis", "--seed=1", "--code", *search.split()]
        assert subprocess.run(words, cwd=examples, env=environment).returncode == 1, search
    with tarfile.open(archive, "w:xz") as files:
        for path in (examples / "naive.py", *sorted(examples.glob("*.trace.json"))):
            files.add(path, path.name)


def capture_leased_folder(archive: Path, work: Path, environment: dict[str, str]) -> None:
    """Store the folder of two ranks of `DataParallel` that were killed while each held a lease, and their state."""
    work.mkdir()
    folder = work / running.CHECKPOINTS
    with ExitStack() as stack:
        address = stack.enter_context(start_server()).address
        job = environment | {"COXLESS_STORE": address, "COXLESS_RUN_ID": "leased", "WORLD_SIZE": "2"}
        for rank in range(2):
            words = [sys.executable, HERE / "leased_job.py"]
            process = stack.enter_context(subprocess.Popen(words, cwd=work, env=job | {"RANK": str(rank)}))
            stack.callback(process.kill)
        until(lambda: (work / "state_dict.pt").exists() and (folder / f"position-{UPDATES:09}.pt").exists())
        until(lambda: len(list(folder.glob(".lease-" + "?" * 16))) == 2)  # and not their temporary files
    with tarfile.open(archive, "w:xz") as files:
        for name in (running.CHECKPOINTS, "state_dict.pt"):
            files.add(work / name, name)


@contextmanager
def machines(count: int, line: list[str], work: Path, environment: dict[str, str]) -> Iterator[list[subprocess.Popen]]:
    """The launchers of a job in the new folder `work`, with their output in `log`. The first runs the store."""
    work.mkdir()
    words = [sys.executable, "-m", "coxless", "run", f"--rdzv-endpoint={free_endpoint()}"]
    with ExitStack() as stack:
        log, launchers = stack.enter_context((work / "log").open("a")), []
        for node in range(count):
            options = {"cwd": work, "env": environment, "stdout": log, "stderr": log}
            launchers.append(stack.enter_context(subprocess.Popen([*words, f"--node-rank={node}", *line], **options)))
            stack.callback(launchers[-1].kill)
            until(lambda: "the store started" in (work / "log").read_text())  # any launcher here could take the port
        yield launchers


def capture_sharded_folder(archive: Path, work: Path, environment: dict[str, str]) -> None:
    """Store the checkpoint folder of two replicas of `DataParallel`, each under FSDP2 on two ranks."""
    line = ["--sharded", "--nnodes=2", "--nproc-per-node=2", str(HERE / "sharded_job.py"), str(UPDATES)]
    with machines(2, line, work, environment) as launchers:
        assert [each.wait() for each in launchers] == [0, 0], (work / "log").read_text()
    with tarfile.open(archive, "w:xz") as files:
        files.add(work / running.CHECKPOINTS, running.CHECKPOINTS)


def capture_moved_store(folder: Path, work: Path, environment: dict[str, str]) -> None:
    """Store the recording of three machines that lose the one with the store, and the term in their new store."""
    line = ["--nnodes=2:3", "--nproc-per-node=1", str(HERE / "moving_job.py")]
    log = (work / "log").read_text
    with machines(3, line, work, environment | {"COXLESS_TRACE": "recording"}) as (first, *others):
        until(lambda: len(list(work.glob("at-start.*"))) == 3, log)
        (work / "past-start").touch()
        until(lambda: len(list(work.glob("at-2.*"))) == 3, log)
        for process in (first, *psutil.Process(first.pid).children(recursive=True)):
            with suppress(psutil.NoSuchProcess):
                process.kill()
        (work / "past-2").touch()
        until(lambda: len(list(work.glob("at-4.*"))) == 2, log)
        records = records_of_a_job(re.findall(r"store has moved to (\S+)", log())[-1], (TERM, BEAT))
        (work / "past-4").touch()
        assert records and [each.wait() for each in others] == [0, 0], log()
    (folder / "moved_store.json").write_text(json.dumps(records, indent=1) + "\n")
    with tarfile.open(folder / "moved_recording.tar.xz", "w:xz") as files:
        files.add(work / "recording", "recording")


def capture(commit, tree, further):
    folder = HERE / commit
    folder.mkdir()
    subprocess.run(["git", "archive", "--output", tree / "release.tar", commit], check=True)
    unpack(tree / "release.tar", tree)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([*(str(tree / part) for part in PARTS), str(HERE)])}
    environment.pop("PYTHONDONTWRITEBYTECODE", None)

    def python(*arguments, given="", **variables):
        options = {"cwd": tree, "env": environment | variables, "input": given, "text": True, "check": True}
        return subprocess.run([sys.executable, *arguments], stdout=subprocess.PIPE, **options).stdout

    (folder / "interface.json").write_text(python("-c", DESCRIBE, given=json.dumps(public_names(tree))))
    if version := python("-c", VERSION).strip():
        (folder / "version").write_text(f"{version}\n")
    (folder / "store.json").write_text(python("-c", STORE_RECORDS))
    files = {"COXLESS_TRACE": str(folder / "recording"), "COXLESS_EVENTS": str(folder / "events.jsonl")}
    python("-c", "from coxless.cli import run; run()", "--ranks", "2", str(HERE / "job.py"), str(folder), **files)
    with tarfile.open(folder / "traces.tar.xz", "w:xz") as traces:
        for path in sorted((tree / "traces").rglob("*.itf.json")):
            traces.add(path, path.relative_to(tree / "traces"))
    capture_counterexamples(folder / "savepoint_traces.tar.xz", tree / "counterexamples", environment)
    capture_own_code(folder / "own_code.tar.xz", tree / "examples/own_code", environment)
    capture_leased_folder(folder / "leased_folder.tar.xz", tree / "leased", environment)
    capture_sharded_folder(folder / "sharded_folder.tar.xz", tree / "sharded", environment)
    capture_moved_store(folder, tree / "moved", environment)
    capture_programs(folder, tree / "out", environment, further)
    shutil.rmtree(LAST / "programs")
    (LAST / "interface.json").unlink()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        capture(sys.argv[1], Path(temporary), sys.argv[2:])
