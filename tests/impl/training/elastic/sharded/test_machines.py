"""One line of `coxless run --sharded` for each machine. The machines are launchers here."""

import re
import socket
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from coxless.cli.run_command import run
from coxless.launcher.output import OutputForwarder
from coxless.launcher.rank_process import RankProcess
from tests.impl.training.elastic.sharded.scripts import PLAIN, Machine, assert_same, before, ported, result_in
from tests.impl.training.elastic.sharded.test_faults import usual  # noqa: F401

FORWARD = '            reached("forward", scheduler.last_epoch)\n'


def stops_once(step, *ranks):
    """A change of the script: these ranks hang in that step, the first time."""
    return FORWARD, (
        f"            if scheduler.last_epoch == {step} and (rank := dist.get_rank()) in {ranks}:\n"
        f"                if not os.path.exists(mark := f'stopped-{step}-{{rank}}'):\n"
        "                    open(mark, 'x').close()\n"
        "                    print('stands still', flush=True)\n"
        "                    __import__('time').sleep(1000)\n" + FORWARD
    )


@pytest.fixture
def line(quick_processes, tmp_path):
    """Starts one of two machines with a line of torchrun."""
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    common = ["--nnodes", 2, "--nproc-per-node", 2, "--master-addr", "127.0.0.1", "--master-port", port]
    return lambda node, *rest: Machine(tmp_path, *common, "--node-rank", node, *rest)


@pytest.mark.processes
@pytest.mark.long
def test_a_machine_that_is_lost_and_started_again_changes_no_bit(line, usual, tmp_path):  # noqa: F811
    script = ported(tmp_path, changes=[stops_once(6, 3)])
    job = ["--rejoin-timeout", 300, script]
    with line(0, *job) as first:
        with line(1, *job) as second:
            second.see("[rank 3] stands still")
        with line(1, *job) as second:
            assert (first.end(), second.end()) == (0, 0)
    assert_same(result_in(tmp_path), usual())


@pytest.mark.processes
@pytest.mark.long
def test_a_rank_that_hangs_is_started_again_and_so_is_a_machine_whose_ranks_all_hang(line, usual, tmp_path):  # noqa: F811
    script = ported(tmp_path, changes=[stops_once(3, 1), stops_once(7, 2, 3)])
    flags = ["--collective-timeout", 8, "--heartbeat-interval", 0.5]
    with line(0, *flags, script) as first, line(1, *flags, script) as second:
        assert (first.end(), second.end()) == (0, 0)
    assert {*re.findall(r"\[coxless\] rank (\d) .*hangs", first.output + second.output)} >= {"1", "2", "3"}
    assert_same(result_in(tmp_path), usual())


@pytest.mark.processes
@pytest.mark.long
def test_after_the_death_of_all_one_machine_goes_on_from_the_checkpoint_of_two(line, usual, tmp_path):  # noqa: F811
    steps = (
        "            loss.backward()\n",
        "            loss.backward()\n            print('step', scheduler.last_epoch)\n",
    )
    script = ported(tmp_path, "every=4", [stops_once(10, 0), steps])
    job = ["--checkpoint", "saved", script, "no-dropout"]
    with line(0, *job) as first, line(1, *job):
        first.see("stands still")
    # The ranks find different checkpoints now.
    newest = max(folder for folder in tmp_path.glob("saved/position-*") if len([*folder.glob("shard-*")]) == 2)
    (newest / "__1_0.distcp").write_bytes(b"")
    with Machine(tmp_path, "--ranks", 2, *job) as alone:
        assert alone.end() == 0
    assert "is damaged and passed over" in alone.output
    assert "step 0" not in alone.output and "step 10" in alone.output
    assert_same(result_in(tmp_path), usual("no-dropout"), 1e-4)


@pytest.mark.processes
@pytest.mark.long
def test_nobody_waits_for_a_machine_that_has_given_up_and_sigterm_loses_nothing(line, usual, tmp_path):  # noqa: F811
    dies = before(
        FORWARD,
        "            if scheduler.last_epoch == 2 and dist.get_rank() == 3:\n                os._exit(1)\n"
        "            if scheduler.last_epoch == 6 and not os.path.exists('stopped'):\n"
        "                print('at step 6', flush=True)\n"
        "                while not os.path.exists('stopped'):\n                    __import__('time').sleep(0.05)\n",
    )
    script = ["--checkpoint", "saved", ported(tmp_path, changes=[dies]), "no-dropout"]
    job = ["--restarts", 0, "--rejoin-timeout", 1000, "--grace", 120, *script]
    with line(0, *job) as first, line(1, *job) as second:
        assert second.end() == 1 and "will not all be started again" in second.output
        first.see("[rank 0] at step 6")
        first.see("[rank 1] at step 6")
        first.process.terminate()
        first.see("is being stopped")
        (tmp_path / "stopped").touch()
        assert first.end() == 143
    position = int(re.findall(r"leaves at position (\d+)", first.output)[0])
    assert any(tmp_path.glob(f"saved/position-{position:09d}-*/.metadata"))
    with Machine(tmp_path, "--ranks", 2, *script) as again:
        assert again.end() == 0
    assert_same(result_in(tmp_path), usual("no-dropout"), 1e-4)


@pytest.mark.parametrize(
    ("flags", "complaint"),
    [
        ("--ranks 2 --first-rank 1 --store 127.0.0.1:1", "each machine has the same number of ranks"),
        ("--ranks 2 --world-size 4", "need one store"),
        ("--ranks 2 --world-size 4 --store 127.0.0.1:1", "give each machine the same --run-id"),
    ],
)
def test_a_line_that_makes_no_replica_is_refused(monkeypatch, flags, complaint):
    monkeypatch.delenv("COXLESS_RUN_ID", raising=False)
    result = CliRunner().invoke(run, ["--sharded", *flags.split(), str(PLAIN)])
    assert result.exit_code == 2 and complaint in result.output


@pytest.mark.processes
@pytest.mark.long
def test_the_script_of_the_manual_runs_with_its_lines(line, tmp_path):
    page = (Path(__file__).parents[5] / "docs/how-to/frameworks.md").read_text()
    (tmp_path / "train.py").write_text(re.findall(r"test_machines.py -->\n```python\n(.*?)```", page, re.DOTALL)[0])
    with line(0, "train.py") as first, line(1, "train.py") as second:
        assert (first.end(), second.end()) == (0, 0)
    assert (tmp_path / "trained/.metadata").exists()


@pytest.mark.processes
@pytest.mark.parametrize(("store", "interface"), [("127.0.0.1:1", "lo"), ("192.0.2.1:1", "")])
def test_gloo_gets_the_loopback_interface_by_the_store_of_the_job_and_not_of_the_machine(
    monkeypatch, tmp_path, store, interface
):
    monkeypatch.delenv("GLOO_SOCKET_IFNAME", raising=False)
    variables = {"COXLESS_STORE": "127.0.0.1:2", "COXLESS_JOB_STORE": store}  # nothing connects to them
    forwarder = OutputForwarder()
    process = RankProcess(
        0, ["sh", "-c", f'test "$GLOO_SOCKET_IFNAME" = "{interface}"'], variables, forwarder, tmp_path
    )
    while process.poll() is None:
        time.sleep(0.005)
    process.forget()
    forwarder.close()
    assert process.returncode == 0
