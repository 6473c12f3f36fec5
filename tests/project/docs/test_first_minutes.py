"""The README's loop and the tutorial's scenarios run without the launcher, and print what those pages show."""

import os
import re
import shlex
import signal
import subprocess
import sys
import textwrap
from contextlib import ExitStack
from itertools import groupby

import pytest

from coxless import Crew, Iteration
from coxless.protocol import keys
from tests.project.docs.test_code_blocks import ROOT, blocks
from tests.project.tiers.polling import until

EXAMPLES = ROOT / "examples/protocol"
README, TUTORIAL = "README.md", "docs/tutorial.md"
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("COXLESS", "PYTHONUNBUF"))}
PAUSE = re.compile(r"\. The pause was [\d.]+ m?s")
LONG_WAIT = "waiting for rank 1"


def code_in(page, language):
    return [block.code for block in blocks() if block.place.startswith(f"{page}:") and block.language == language]


def test_the_pages_show_the_examples_as_they_are():
    shown = [code_in(README, "python")[0], *code_in(TUTORIAL, "python")]
    for code, name in zip(shown, ("loop.py", "crash.py"), strict=True):
        assert code in (EXAMPLES / name).read_text(encoding="utf-8"), name
    assert (EXAMPLES / "loop.py").read_text(encoding="utf-8").partition('"""\n\n')[2] == shown[0]


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
@pytest.mark.long_after_first
@pytest.mark.parametrize(("name", "place"), [("restart.py", 2), ("crash.py", 1)], ids=["restart", "crash"])
def test_a_scenario_prints_what_the_tutorial_shows(name, place):
    def comparable(text):
        """The ranks print in any order, and a restart takes longer on a busy machine."""
        return sorted(line for line in PAUSE.sub("", text).splitlines() if not line.startswith(LONG_WAIT))

    command = [sys.executable, str(EXAMPLES / name)]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=240, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert comparable(done.stdout + done.stderr) == comparable(code_in(TUTORIAL, "text")[place])


@pytest.mark.long
@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_scenario_of_a_lost_store_prints_what_the_tutorial_shows():
    def comparable(text):
        """Either survivor may restore the store, or both."""
        text = PAUSE.sub("", text)
        lines = (line for line in text.splitlines() if line.startswith("[rank") and " is away " not in line)
        return {line.partition("] ")[2] if "restored" in line else line for line in lines if " is back" not in line}

    command = [sys.executable, str(EXAMPLES / "lost_store.py")]
    done = subprocess.run(command, env=ENVIRONMENT, capture_output=True, text=True, timeout=240, check=False)
    printed = done.stdout + done.stderr
    assert "exit codes: [-9, 0, 0]" in done.stdout, printed
    assert comparable(printed) == comparable(code_in(TUTORIAL, "text")[3]), printed


def without_moments(line):
    """The line without the step and iteration that the kill has hit, and without the loss there."""
    return re.sub(r"(step|[Ii]teration|loss) \d([\d.e-]*\d)?", "…", PAUSE.sub("", line))


@pytest.mark.processes
@pytest.mark.usefixtures("quick_processes")
def test_the_readme_shows_what_a_kill_and_a_restart_print(tmp_path):
    """The commands are the README's, but for the port. The kill comes when the ranks train, and not by the clock."""
    text = (ROOT / README).read_text(encoding="utf-8")
    commands = textwrap.dedent(re.search(r"^    coxless serve.*?\n\n", text, re.MULTILINE | re.DOTALL)[0])
    serve, *ranks = (
        shlex.split(re.sub(r"^timeout -s KILL \d+| &$", "", line)) for line in commands.strip().split("\n")
    )
    log = tmp_path / "log"

    with ExitStack() as stack, log.open("a") as output:

        def start(words, stdout=output):
            command = [sys.executable, *(words[1:] if words[0] == "python" else ["-m", *words])]
            process = subprocess.Popen(command, cwd=tmp_path, env=ENVIRONMENT, stdout=stdout, stderr=output)
            stack.enter_context(process)
            stack.callback(process.kill)
            return process

        def wait_for(pattern):
            until(lambda: re.search(pattern, log.read_text(), re.DOTALL), log.read_text)

        port = re.search(rb'"port": (\d+)', start([*serve, "--port", "0"], subprocess.PIPE).stdout.readline())[1]
        script = code_in(README, "python")[0].replace(":29400", f":{int(port)}")
        (tmp_path / "loop.py").write_text(script.replace("% 50", "% 5"), encoding="utf-8")
        *_, victim = [start(words) for words in ranks]
        wait_for("step 5 on 3 ranks")
        victim.send_signal(signal.SIGKILL)
        wait_for("on 2 ranks")
        start(ranks[-1])
        wait_for("on 2 ranks.*on 3 ranks, loss \\S+\n")
        printed = [without_moments(line) for line in log.read_text().splitlines()]

    shown = "".join(code_in(README, "text")).splitlines()
    assert [line for line, _ in groupby(printed)] == [without_moments(line) for line in shown]


def test_the_naive_names_lead_to_members_and_keys_that_exist():
    page = (ROOT / "docs/naive-protocol.md").read_text(encoding="utf-8")
    table = page.partition("## What its names have become")[2].partition("\n## ")[0]
    now = " ".join(row.split(" | ")[1] for row in table.splitlines() if row.startswith("| "))
    members = re.findall(r"`(crew|iteration)\.(\w+)", now)
    assert members and all(hasattr({"crew": Crew, "iteration": Iteration}[owner], name) for owner, name in members)
    real = {*keys.barrier("{k}"), keys.members("{epoch}"), keys.incarnation("{r}"), keys.heartbeat("{member}")}
    assert set(re.findall(r"`([^`]*\{[^`]*)`", now)) == real
    assert f"key `{keys.REGISTER}` | The same key" in table
