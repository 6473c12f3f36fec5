"""The record of the runs on other versions of torch."""

import pytest

from tests.project.tiers.versions import counted, main, updated


def test_an_error_counts_as_a_failure():
    inner = ("", "<system-out/>", "<failure/>", "<error/>", "<skipped/><error/>", "<skipped/>")
    cases = "".join(f"<testcase>{each}</testcase>" for each in inner)
    assert counted(f"<testsuites><testsuite>{cases}</testsuite></testsuites>") == (2, 3, 1)


def test_a_run_replaces_only_its_own_row():
    text = ""
    for torch, failed, date in (("2.6.0", 1, "first"), ("2.16.0+cpu", 0, "second"), ("2.6.0", 0, "third")):
        text = updated(text, (torch, "3.11.7", "all", 9, failed, 2, date), "2 cores (A)")
    assert text.startswith(
        "Last measured on third with `python -m tests.project.tiers.versions PYTHON` on 2 cores (A).\n"
    )
    assert text.splitlines()[4:] == [
        "| 2.16.0+cpu | 3.11.7 | all | 9 | 0 | 2 | second |",
        "| 2.6.0 | 3.11.7 | all | 9 | 0 | 2 | third |",
    ]
    elsewhere = updated(text, ("2.5.0", "3.11.7", "all", 9, 0, 2, "fourth"), "8 cores (B)").splitlines()
    assert elsewhere[0].endswith(" on 8 cores (B).")
    assert elsewhere[4:] == [*text.splitlines()[4:], "| 2.5.0 | 3.11.7 | all | 9 | 0 | 2 | fourth |"]


def test_an_interpreter_with_another_checkout_is_refused(tmp_path, capsys):
    python = tmp_path / "python"
    python.write_text("#!/bin/sh\necho 2.6.0 3.11.7 /elsewhere/coxless/__init__.py\n")
    python.chmod(0o755)
    with pytest.raises(SystemExit):
        main([str(python), "--out", str(tmp_path)])
    assert "pip install --no-deps --editable" in capsys.readouterr().err
    assert not (tmp_path / "versions.md").exists()
