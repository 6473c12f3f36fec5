"""What a user of `coxless run` sees and can type, in a real shell."""

import os
import signal

import psutil
import pytest

from coxless.launcher.events import WARM
from coxless.launcher.terminal.rows import SETTLED
from tests.project.tiers.polling import until

pytestmark = pytest.mark.processes
long = pytest.mark.long

PLAIN = """
import os, sys, time
from tqdm import tqdm
rank, is_first = int(os.environ["RANK"]), os.environ["TORCHELASTIC_RESTART_COUNT"] == "0"
def wait_for(name):
    while not os.path.exists(name):
        time.sleep(0.02)
"""


def training(at_step_3, before=""):
    return f"""
import coxless, torch, torch.distributed as dist
{PLAIN}
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 1))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
{before}
for step in coxless.track(model, optimizer).range(6):
    if step == 3:
        {at_step_3}
    model(torch.ones(2)).sum().backward()
    optimizer.step()
    optimizer.zero_grad()
dist.destroy_process_group()
"""


def test_bars_of_two_ranks_stay_in_place_and_then_each_rank_has_its_debugger(terminal):
    script = """
for epoch in tqdm(range(2), desc="outer", mininterval=0):
    for batch in tqdm(range(9), desc="inner", leave=False, mininterval=0, miniters=1):
        if (epoch, batch) == (1, 5):
            wait_for("go")
wait_for(f"ask{rank}")
breakpoint()
print("done")
"""
    terminal.run(PLAIN + script, "coxless run --ranks 2 train.py")
    bars = r"^\[rank (\d)\] (outer|inner):.*\| (\d/\d) \[.*\]$"
    expected = [(rank, *bar) for rank in "01" for bar in (("outer", "1/2"), ("inner", "5/9"))]
    terminal.until(lambda: terminal.find(bars) == expected)
    for name in ("go", "ask1"):
        (terminal.folder / name).touch()
    terminal.at("[rank 1] (Pdb) ")
    (terminal.folder / "ask0").touch()
    terminal.see(r"\[rank 0\] \(Pdb\)")
    terminal.type("p rank + 49\x7f0\rc\r")
    terminal.answer("[rank 0] (Pdb) ", "p rank + 70\rc")
    assert terminal.exit_code() == 0
    assert terminal.find(r"^\[rank \d\] \d+$") == ["[rank 1] 41", "[rank 0] 70"]
    assert sorted(terminal.find(bars)) == [("0", "outer", "2/2"), ("1", "outer", "2/2")]


@long
def test_a_rank_that_is_killed_amid_bars_of_rich_leaves_its_last_frame_and_a_sound_terminal(terminal):
    script = """
import rich.progress, tty
with rich.progress.Progress() as progress:
    tasks = [progress.add_task(name, total=10) for name in ("one", "two")]
    for step in range(10):
        print("step", step)
        if is_first and step == 5:
            tty.setraw(0)
            os.write(1, b"\\x1b[31m\\x1b[?7l")
            time.sleep(0.3)
            os.kill(os.getpid(), 9)
        for task in tasks:
            progress.update(task, advance=1, refresh=True)
        time.sleep(0.05)
"""
    terminal.run(PLAIN + script, "coxless run --log-times train.py")
    assert terminal.exit_code() == 0
    assert terminal.find(r"^20\S+ \[rank 0\] (?:one|two) .* (\d+)%") == ["50", "50", "100", "100"]
    assert "".join(terminal.find(r"\] step (\d)$")) == "0123450123456789"
    assert terminal.find(r"^20\S+ \[coxless\] rank 0 .*SIGKILL")


@long
def test_a_rank_learns_the_width_that_its_prefix_leaves(terminal):
    script = """
import signal
tell = lambda *_: os.write(1, b"columns %d\\n" % os.get_terminal_size().columns)
signal.signal(signal.SIGWINCH, tell)
tell()
wait_for("never")
"""
    terminal.run(PLAIN + script)
    terminal.see("columns 91")
    terminal.resize(60)
    assert terminal.see("columns 51")


@long
def test_a_line_that_wraps_can_be_edited_and_recalled_and_quit_restarts_nothing(terminal):
    terminal.run("breakpoint()\npass")
    terminal.answer("(Pdb) ", f"len('{'ab' * 110}')\x01p ")
    terminal.see("] 220$")
    terminal.at("(Pdb) ")
    for keys in ("\x1b[A", "\x1b[D" * 100 + "\x7f\x7f", "\x1b[D" * 100 + "\x7f\x7f"):
        terminal.type(keys)
        terminal.idle(2 * SETTLED)
    terminal.type("\r")
    terminal.see("] 216$")
    terminal.answer("(Pdb) ", "q")
    terminal.answer("[y/n] ", "y")
    assert terminal.exit_code() == 1 and terminal.find("debugger was quit")
    unwrapped = terminal.screen.text.replace("\\\n[rank 0] ", "")  # pdb ends a full row with a backslash
    assert "".join(f"[rank 0] (Pdb) p len('{'ab' * each}')\n[rank 0] {2 * each}\n" for each in (110, 108)) in unwrapped


@long
@pytest.mark.parametrize("pipe", ["", "| tee log", "2>&1 | tee log"])
def test_questions_are_shown_and_answered_and_a_password_stays_hidden(terminal, pipe):
    script = """
import getpass
for step in tqdm(range(20), desc="bar", mininterval=0):
    tqdm.write(f"step {step}")
    time.sleep(0.03)
name, secret = input("name? "), getpass.getpass("secret? ")
print("hello", name, len(secret))
"""
    terminal.run(PLAIN + script, f"coxless run train.py {pipe}")
    terminal.see(r"name\?")
    terminal.type("Zoë\r")
    terminal.see(r"secret\?")
    terminal.type("hunter2\r")
    assert terminal.exit_code() == 0 and terminal.find("hello Zoë 7") and not terminal.find("hunter")
    assert terminal.find(r"\] step (\d+)") == list(map(str, range(20))) and len(terminal.find("bar: 100%")) == 1


@long
def test_a_question_with_a_time_limit_is_answered(terminal):
    terminal.run("import select\nprint(end='go? ')\nselect.select([0], [], [], 200)\nprint('got', input())")
    terminal.see(r"go\?")
    terminal.type("yes\r")
    assert terminal.exit_code() == 0 and terminal.find("got yes")


@long
def test_keys_that_no_rank_asks_for_are_left_to_the_shell(terminal):
    terminal.run("import time\ntime.sleep(1)")
    terminal.type("echo $((6 * 7))x\r")
    assert terminal.exit_code() == 0 and terminal.see("42x")


@long
@pytest.mark.parametrize(
    ("line", "read"),
    [("echo yes | %s", "yes"), ("%s < train.py", "imp"), ("%s <&-", ""), ("nohup %s 2>&1 | cat", "")],
)
def test_stdin_may_be_a_pipe_a_file_or_nothing_and_a_restart_says_that_it_is_used_up(terminal, line, read):
    script = "print('read', repr(sys.stdin.read()[:3]))\nsys.exit(is_first)"
    terminal.run(PLAIN.lstrip() + script, line % "coxless run train.py")
    assert terminal.exit_code() == 0 and terminal.find("read '(.*)'") == [read, ""]
    assert bool(terminal.find("have read from stdin")) == bool(read)


@long
def test_a_job_in_the_background_is_not_stopped_and_asks_for_the_foreground(terminal):
    terminal.run("print('hello', input('name? '))", "coxless run train.py & true")
    terminal.see("rank 0 waits for input: bring the job to the foreground")
    terminal.type("jobs; fg; echo later=$?\r")
    terminal.see("Running")
    terminal.type("Ada\r")
    assert terminal.exit_code("later") == 0 and terminal.find("hello Ada")


@long
def test_a_job_that_outlives_its_terminal_gets_the_end_of_the_input(terminal):
    script = "try:\n    input('name? ')\nexcept EOFError:\n    list(tqdm(range(9)))\n    print('on')"
    terminal.run(PLAIN + script, "(trap '' HUP; coxless run train.py; echo $? > draft; mv draft code)")
    terminal.at("name? ")
    terminal.hang_up()
    until((terminal.folder / "code").exists)
    assert (terminal.folder / "code").read_text() == "0\n"


@long
@pytest.mark.parametrize("waits", ["wait_for('go')", "input('go? ')"])
def test_ctrl_z_stops_the_ranks_too_and_that_time_is_no_hang(terminal, waits):
    terminal.run(training(f"print('pid', os.getpid(), 'waits'); {waits}"), "coxless run --stall-timeout 4 train.py")
    rank = psutil.Process(int(terminal.see(r"pid (\d+) waits")[0]))
    terminal.idle(0.3)
    terminal.type("\x1a")
    assert terminal.exit_code() == 128 + signal.SIGTSTP
    terminal.idle(6)
    assert rank.status() == psutil.STATUS_STOPPED
    terminal.answer("$ ", "fg; echo later=$?")
    terminal.idle(1)
    (terminal.folder / "go").touch()
    terminal.type("\r")
    assert terminal.exit_code("later") == 0 and not terminal.find(r"rank \d restarted")


@long
@pytest.mark.parametrize(
    ("asks", "keys", "code"),
    [("breakpoint()", "\x03", 130), ("input('(Pdb) ')", "\x03", 130), ("breakpoint()", "q\r", 1)],
)
def test_ctrl_c_or_quit_at_a_prompt_ends_the_job_with_its_state_saved(terminal, asks, keys, code):
    handled = "try:\n    1 / 0\nexcept ZeroDivisionError:\n    sys.excepthook(*sys.exc_info())"
    script = training(f"rank or {asks}", before=handled)
    terminal.run(script, "coxless run --ranks 2 --savepoint-every 1 --grace 500 train.py")
    terminal.at("(Pdb) ")
    terminal.type(keys)
    if code == 1:
        terminal.answer("[y/n] ", "y")
    assert terminal.exit_code() == code and terminal.find("state is saved") and not terminal.find(r"rank \d restarted")


@long
def test_the_distributed_breakpoint_works_after_a_warm_restart_and_outlasts_the_timeouts(terminal):
    script = training("print('pid', os.getpid(), 'tty', probe.tty); dist.breakpoint(1)", "import probe\nwait_for('go')")
    (terminal.folder / "probe.py").write_text("import sys\ntty = sys.stdout.isatty()")
    terminal.run(script, "coxless run --ranks 2 --standby --stall-timeout 3 --collective-timeout 3 train.py")
    (terminal.folder / "go").touch()
    terminal.see("standby.* ready")
    terminal.at("[rank 1] (Pdb) ")
    os.kill(int(terminal.see(r"1\] pid (\d+) tty")[0]), signal.SIGKILL)
    terminal.see(f"rank 1 .*{WARM}")
    terminal.at("[rank 1] (Pdb) ")
    terminal.idle(10)
    terminal.type("up\rp step * 1001\rc\r")
    assert terminal.exit_code() == 0 and terminal.find("3003") and terminal.find(r"tty (\w+)") == ["True"] * 4


@long
def test_a_collective_that_times_out_leaves_the_debugger_alone_and_costs_no_restart(terminal):
    script = training("is_first and rank == 0 and breakpoint()")
    terminal.run(script, "coxless run --ranks 2 --collective-timeout 3 --restarts 0 train.py")
    terminal.see("a collective has timed out")
    terminal.idle(6)
    terminal.answer("(Pdb) ", "p step * 1001\rc")
    assert terminal.exit_code() == 0 and terminal.find("3003")


@long
def test_a_post_mortem_debugger_is_not_killed(terminal):
    script = training("1 / 0", "import pdb\nsys.excepthook = lambda kind, error, trace: pdb.post_mortem(trace)")
    terminal.run(script, "coxless run --restarts 0 train.py")
    terminal.at("(Pdb) ")
    terminal.idle(4)
    terminal.type("p step * 1001\rc\r")
    assert terminal.exit_code() == 1 and terminal.find("3003")


@long
@pytest.mark.parametrize("listens", ["threading.Thread(target=input, daemon=True).start()", "tty.setcbreak(0)"])
def test_a_rank_that_listens_for_keys_while_it_trains_can_still_hang(terminal, listens):
    script = training("wait_for('never')", f"import threading, tty\n{listens}\ntime.sleep(2)")
    terminal.run(script, "coxless run --stall-timeout 2 --restarts 0 train.py")
    assert terminal.exit_code() == 1 and terminal.find("has made no step")


@long
def test_a_crew_goes_on_without_a_rank_at_a_prompt_and_takes_it_back(terminal):
    script = """
import coxless
with coxless.join_from_env() as crew:
    for iteration in crew.iterations():
        if rank and is_first:
            is_first = input("go? ") != "yes"
        elif rank:
            open("back", "w").close()
        if os.path.exists("back"):
            break
        time.sleep(0.1)
"""
    flags = "--stall-timeout 1 --collective-timeout 3 --heartbeat-timeout 2 --heartbeat-interval 0.3 --min-ranks 1"
    terminal.run(PLAIN + script, f"coxless run --ranks 2 {flags} train.py")
    terminal.see(r"go\?")
    terminal.idle(30)
    terminal.type("yes\r")
    assert terminal.exit_code() == 0 and not terminal.find("killed")


def test_a_breakpoint_without_input_ends_the_job_and_restarts_nothing(terminal):
    terminal.run("breakpoint()\npass", "coxless run train.py < /dev/null")
    assert terminal.exit_code() == 1 and terminal.find("debugger was quit"), terminal.screen.text
    assert not terminal.find(r"rank \d restarted")
