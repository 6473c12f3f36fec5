"""A copy of a recorded file, left in its folder, is not a further process."""

import pytest

from coxless_traces.recordings.files import read_folder


def write(path, times):
    path.write_text("".join(f'{{"n":{n},"t":"event","b":{at}}}\n' for n, at in enumerate(times)))


@pytest.mark.parametrize("kind", ["supervisor", "training0", "rank0"])
@pytest.mark.parametrize("copied", [(1, 2, 3), (1, 2)], ids=["afterwards", "while the job ran"])
def test_it_is_named_and_left_out(tmp_path, kind, copied):
    write(original := tmp_path / f"{kind}.7.1.jsonl", (1, 2, 3))
    write(copy := tmp_path / f"{kind}.7.1 copy.jsonl", copied)
    (file,), (flaw,) = read_folder(tmp_path)
    assert (file.name, flaw.file, flaw.damaged) == (original.name, copy.name, True)
    assert original.name in flaw.what


def test_the_renamed_journal_of_another_launcher_is_read(tmp_path):
    write(tmp_path / "supervisor.7.1.jsonl", (1, 2, 3))
    write(tmp_path / "supervisor-host2.jsonl", (1, 4))
    files, flaws = read_folder(tmp_path)
    assert (len(files), flaws) == (2, [])
