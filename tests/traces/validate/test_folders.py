"""A folder as people have it: with several runs, other files, another encoding, or far too much."""

import bz2
import gzip
import json
import lzma
import os
import resource
import shlex
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from coxless.stores.server import start_server
from coxless_traces.cli.report_command import report
from coxless_traces.cli.validate_command import validate as command
from coxless_traces.recordings import files
from coxless_traces.recordings.files import MAX_LINE, read_folder
from coxless_traces.recordings.runs import runs_of
from coxless_traces.report.run import facts, read_run, reason
from coxless_traces.validate.verdict import validate
from tests.impl.crews import crew_of, in_threads

pytestmark = pytest.mark.slow


def recorded(folder, ranks):
    with pytest.MonkeyPatch.context() as patch, start_server() as server:
        patch.setenv("COXLESS_TRACE", str(folder))

        def body(rank):
            with crew_of(server.address, rank, ranks) as crew:
                for iteration in crew.iterations(until=6):
                    crew.vote(iteration.number != 3)

        in_threads(ranks, body)
    return folder


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    return [recorded(tmp_path_factory.mktemp("run"), ranks) for ranks in (2, 2, 3)]


@pytest.fixture
def folder(runs, tmp_path):
    return shutil.copytree(runs[0], tmp_path / "run")


def together(runs, folder):
    for run in runs:
        shutil.copytree(run, folder, dirs_exist_ok=True)
    return folder


def names(folder):
    return sorted(path.name for path in folder.iterdir())


def test_each_run_in_a_folder_is_judged_as_if_it_were_alone(runs, folder):
    verdict = validate(together(runs, folder))
    assert verdict.word == "admitted"
    assert [(sorted(run.files), run.lines) for run in verdict.runs] == [
        (names(run), validate(run).lines) for run in runs
    ]
    assert verdict.lines == sum(run.lines for run in verdict.runs)
    assert facts(read_run(folder)).startswith("3 runs, ")
    assert [mark.text for mark in read_run(folder).marks if mark.rank is None].count("Another run begins.") == 2


def test_a_wrong_run_is_named_and_the_others_are_admitted(runs, folder):
    path = together(runs, folder) / names(runs[1])[0]
    path.write_text(path.read_text().replace('"flag":"f"', '"flag":"o"'))
    done = CliRunner().invoke(command, [str(folder)])
    assert done.exit_code == 1
    said = [line.strip() for line in done.output.splitlines() if "this run" in line or line.startswith("verdict")]
    assert said == ["this run: admitted", "this run: rejected", "this run: admitted", "verdict: rejected"]


def test_a_process_that_never_saw_the_register_belongs_to_the_run_that_lacks_its_number(runs, folder):
    path = together(runs, folder) / names(runs[1])[0]
    start, taken = map(json.loads, path.read_text().splitlines()[:2])
    early = folder / "rank0.77.1.jsonl"
    early.write_text(f"{json.dumps(start | {'nonce': 'abc'})}\n{json.dumps(taken | {'r': 2})}\n")
    assert [early.name in [file.name for file in run] for run in runs_of(read_folder(folder)[0])] == [
        False,
        True,
        False,
    ]


def sorted_keys(text):
    return "".join(json.dumps(json.loads(line), sort_keys=True) + "\n" for line in text.splitlines()).encode()


SAVED = {
    "sorted keys": sorted_keys,
    "blank lines": lambda text: ("\n" + text.replace("\n", "\n \n")).encode(),
    "a BOM": lambda text: text.encode("utf-8-sig"),
    "CRLF": lambda text: text.replace("\n", "\r\n").encode(),
    "UTF-16": lambda text: text.replace("\n", "\r\n").encode("utf-16"),
    "no last newline": lambda text: text.rstrip().encode(),
}


def outcome(folder):
    verdict = validate(folder)
    assert CliRunner().invoke(report, [str(folder), "-o", str(folder.parent / "page.html")]).exit_code == 0
    return verdict.word, verdict.lines, verdict.flaws, facts(read_run(folder))


@pytest.mark.parametrize("how", SAVED)
def test_how_the_files_were_saved_changes_nothing(folder, how):
    before = outcome(folder)
    for path in folder.iterdir():
        path.write_bytes(SAVED[how](path.read_text()))
    assert outcome(folder) == before
    assert before[0] == "admitted"


def packed(path, suffix=".gz", compress=gzip.compress, *, keep=False, part=slice(None)):
    path.with_name(path.name + suffix).write_bytes(compress(path.read_bytes()[part]))
    if not keep:
        path.unlink()


def cut_gzip(data):
    return gzip.compress(data)[:-40]


PACKED = {
    "gzip": packed,
    "bzip2": lambda path: packed(path, ".bz2", bz2.compress),
    "xz": lambda path: packed(path, ".xz", lzma.compress),
    "one of them": lambda path: path.name.startswith("rank1") and packed(path),
    "UTF-16 in gzip": lambda path: packed(path, compress=lambda data: gzip.compress(data.decode().encode("utf-16"))),
    "unpacked under its name": lambda path: packed(path, compress=bytes),
    "packed under its name": lambda path: path.write_bytes(gzip.compress(path.read_bytes())),
    "beside the file": lambda path: packed(path, keep=True),
    "beside the file, which went on": lambda path: packed(path, keep=True, part=slice(500)),
    "beside the file, and cut off": lambda path: packed(path, compress=cut_gzip, keep=True),
    "beside the file, and of a kind that is not read": lambda path: packed(path, ".zst", bytes, keep=True),
    "beside an earlier copy": lambda path: (packed(path, keep=True), os.truncate(path, 500)),
}


@pytest.mark.long_after_first
@pytest.mark.parametrize("how", PACKED)
def test_compressing_the_files_changes_nothing(folder, how):
    before = outcome(folder)
    for path in list(folder.iterdir()):
        PACKED[how](path)
    assert outcome(folder) == before


@pytest.mark.parametrize("form", ["gztar", "zip"])
def test_an_archive_gets_the_command_that_unpacks_it(folder, tmp_path, form):
    (tmp_path / "sent to me").mkdir()
    archive = shutil.make_archive(str(tmp_path / "sent to me/run"), form, folder)
    unpack = f"{'unzip' if form == 'zip' else 'tar -xf'} {shlex.quote(archive)}"
    for given in (archive, str(tmp_path / "sent to me")):
        for each, more in ((command, []), (report, ["-o", str(tmp_path / "page.html")])):
            done = CliRunner().invoke(each, [given, *more])
            assert (done.exit_code, unpack in done.output) == (2, True), done.output


def test_the_folder_above_a_recording_leads_to_it(folder):
    assert validate(folder.parent).why.endswith(f"but {folder} has: name that folder")


def test_the_limit_is_on_the_uncompressed_size(folder, monkeypatch):
    monkeypatch.setattr(files, "MAX_BYTES", 1 << 20)
    packed(folder / names(folder)[0], compress=lambda data: gzip.compress(data + b"\n" * (2 << 20)))
    assert "have at least 1 MiB, and the limit is 1 MiB" in validate(folder).why


def test_a_compressed_file_that_is_cut_off_gives_a_page_that_says_so(folder):
    packed(folder / (name := names(folder)[0]), compress=cut_gzip)
    assert outcome(folder)[0] == "unreadable"
    assert f"damage in {name}.gz" in reason(read_run(folder))


def test_other_files_beside_the_recordings_change_nothing(folder):
    before = outcome(folder)
    for name in ("events.jsonl", "rank0.events.jsonl", "supervisor-events.jsonl", "training.jsonl", "notes.txt"):
        (folder / name).write_text('{"event": "started", "rank": 0, "time": 1.5}\n')
    (folder / f"._{names(folder)[-1]}").write_bytes(b"\0\5\26\7")
    (folder / "old.jsonl").mkdir()
    os.mkfifo(folder / "pipe.jsonl")
    assert outcome(folder) == before


def start_line(path, **fields):
    first, rest = path.read_text().split("\n", 1)
    path.write_text(f"{json.dumps(json.loads(first) | fields)}\n{rest}")


UNREADABLE = {
    "not a line of a recording: 'oops \\x1b[2J'": lambda path: path.write_text(f"oops \x1b[2J\n{path.read_text()}"),
    "more than 1,048,576 characters": lambda path: path.write_text("x" * 2 * MAX_LINE),
    "and 91 more flaws": lambda path: path.write_text("?\n" * 10_000),
    "200,000,000 ranks: a recording can have up to 4,096": lambda path: start_line(path, world_size=200_000_000),
    "it is no regular file": lambda path: (path.unlink(), os.mkfifo(path)),
    "move the copy away": lambda path: shutil.copy(path, path.with_stem(f"{path.stem} (copy)")),
    "give it its name back": lambda path: path.rename(path.with_name("first.jsonl")),
    "its compressed data is cut off": lambda path: packed(path, compress=cut_gzip),
    "its compressed data is damaged": lambda path: packed(path, ".xz", lambda data: lzma.compress(data)[:30] + data),
    "move one of them away": lambda path: packed(path, keep=True, part=slice(1, None)),
    "unpack each .zst file first: unzstd ": lambda path: packed(path, ".zst", bytes),
    "has no recordings": lambda path: [each.unlink() for each in path.parent.iterdir()],
}


@pytest.mark.parametrize("said", UNREADABLE)
def test_what_cannot_be_read_is_not_rejected_and_has_its_own_exit_code(folder, said):
    UNREADABLE[said](folder / names(folder)[0])
    done = CliRunner().invoke(command, [str(folder)])
    assert (done.exit_code, done.output.splitlines()[-1]) == (2, "verdict: unreadable")
    assert said in done.output
    assert "report it" not in done.output


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.parametrize("words", [["validate"], ["report", "-o", "page.html"]])
def test_three_gigabytes_are_refused_without_reading_them(folder, words):
    os.truncate(folder / names(folder)[0], 3 << 30)
    done = subprocess.run(
        [sys.executable, "-m", "coxless", *words, str(folder)],
        capture_output=True,
        text=True,
        cwd=folder.parent,
        check=False,
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_DATA, (2 << 30, 2 << 30)),
    )
    assert done.returncode == 2
    assert "have 3,072 MiB, and the limit is 1,024 MiB" in done.stdout + done.stderr


def test_a_prefix_that_cannot_be_written_leaves_the_verdict(folder):
    path = folder / names(folder)[0]
    path.write_text(path.read_text().replace('"flag":"f"', '"flag":"o"'))
    done = CliRunner().invoke(command, [str(folder), "--prefix", str(path / "prefix.json")])
    assert (done.exit_code, done.stdout.splitlines()[-1]) == (1, "verdict: rejected")
    assert "name another file with --prefix" in done.stderr
