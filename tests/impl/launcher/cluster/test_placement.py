"""What a command line and a scheduler's variables mean."""

import shlex
from datetime import timedelta

import click
import pytest
from click.testing import CliRunner
from torch.distributed.run import get_args_parser

from coxless.cli import main
from coxless.cli import placement_options as options
from coxless.launcher.placement import Placement, torchrun_flags

STEP = "SLURM_STEP_ID=0 SLURM_NODEID=1 SLURM_STEP_NUM_NODES=3 SLURM_NNODES=3 SLURM_STEP_NUM_TASKS=3"
BATCH = "ENVIRONMENT=BATCH SLURM_NODEID=0 SLURM_NNODES=3"
STORE = "--store s:1"


@pytest.fixture(autouse=True)
def devices(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(options, "_count", {"gpu": 4, "auto": 4, "cpu": 6, "xpu": 0}.get)


def placed(line: str) -> Placement:
    """The line is written as in a shell: variables first."""
    words, variables, got = shlex.split(line), {"COXLESS_RUN_ID": ""}, []
    while words and not words[0].startswith("-"):
        name, _, variables[name] = words.pop(0).partition("=")
    parameters = [each for each in main.commands["run"].params if each.name in ("restarts", "grace")]
    command = options.placement_options(lambda placement, **_: got.append(placement))
    done = CliRunner().invoke(
        click.command(params=parameters, context_settings=main.context_settings)(command),
        words,
        env=variables,
        catch_exceptions=False,
    )
    if done.exit_code:
        raise click.UsageError(done.output.partition("Error: ")[2])
    return got[0]


@pytest.mark.parametrize(
    ("line", "ranks", "world_size"),
    [
        ("", range(1), 1),
        ("--nproc_per_node=gpu", range(4), 4),
        ("--nproc-per-node cpu --standalone --nnodes 1", range(6), 6),
        (f"--nproc-per-node 2 --nnodes 3 --node_rank 2 {STORE}", range(4, 6), 6),
        (f"--ranks 2 --nnodes 3 --node-rank 2 {STORE}", range(4, 6), 6),
        (f"--nproc-per-node gpu --first-rank 3 --world-size 9 {STORE}", range(3, 7), 9),
        (f"PET_NNODES=2 PET_NPROC_PER_NODE=auto PET_NODE_RANK=1 {STORE}", range(4, 8), 8),
        (f"PET_NNODES=2 PET_NODE_RANK=1 PET_STANDALONE=0 --nnodes 3 --node-rank 2 {STORE}", range(2, 3), 3),
        (f"{STEP} --nproc-per-node 2 {STORE}", range(2, 4), 6),
        (f"{STEP} --node-rank 2 {STORE}", range(2, 3), 3),
        (f"SLURM_NODEID=1 SLURM_NNODES=2 {STORE}", range(1, 2), 2),
        (f"{STEP} --nnodes 3 --node-rank 0 --rdzv-backend c10d {STORE}", range(1, 2), 3),  # expanded by sbatch
        (f"{STEP} --standalone", range(1), 1),
        (f"{STEP} --nnodes 1", range(1), 1),
        (f"{BATCH} --nproc-per-node 2", range(2), 2),
        (f"{BATCH} SLURM_STEP_ID=4294967290 --nproc-per-node 2", range(2), 2),  # the shell of salloc
        (f"JOB_COMPLETION_INDEX=1 --nnodes 2 --nproc-per-node 8 {STORE}", range(8, 16), 16),
        (f"JOB_COMPLETION_INDEX=1 --world-size 16 --nproc-per-node 8 {STORE}", range(8, 16), 16),
        ("JOB_COMPLETION_INDEX=5 --nproc-per-node 2", range(2), 2),  # a sweep: each pod has its own store
    ],
)
def test_a_line_that_says_everything_gives_the_ranks(line: str, ranks: range, world_size: int) -> None:
    got = placed(line)
    assert (range(got.first_rank, got.first_rank + got.ranks), got.all_ranks) == (ranks, world_size)
    if (meeting := got.rendezvous) is not None:
        assert (meeting.fixed, meeting.node, meeting.endpoint) == (True, ranks.start // len(ranks), None)


@pytest.mark.parametrize("variables", [STEP, "JOB_COMPLETION_INDEX=1", "PET_NNODES=2 PET_LOG_DIR=x PET_RDZV_ID=y"])
@pytest.mark.parametrize("line", ["-n 2", f"-n 2 {STORE}", f"-n 2 --first-rank 2 --world-size 8 {STORE}"])
def test_no_variable_of_a_scheduler_changes_a_line_with_ranks(variables: str, line: str) -> None:
    assert vars(placed(f"{variables} {line}")) | {"notes": ()} == vars(placed(line))


@pytest.mark.parametrize(
    ("line", "endpoint", "node", "fixed", "serves"),
    [
        ("--nnodes 2 --node-rank 0 --master-addr a", "a:29500", 0, True, True),
        ("--nnodes 2 --node-rank 1 --master_addr ::1 --master_port 7", "[::1]:7", 1, True, False),
        ("--nnodes 2 --node-rank 1 --master-port 7", "127.0.0.1:7", 1, True, False),
        ("PET_MASTER_ADDR=a PET_NODE_RANK=0 PET_NNODES=2", "a:29500", 0, True, True),
        ("--nnodes 2 --node-rank 1 --rdzv-endpoint b:7 --master-addr a", "b:7", 1, True, None),
        ("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint b", "b:29400", None, False, None),
        ("--nnodes 2 --rdzv-backend c10d --rdzv-endpoint b:7 --node-rank 1", "b:7", 1, False, None),
        (f"{STEP} --master-addr a", "a:29500", 1, True, None),
        (f"{STEP} --nnodes 2:6 --rdzv-endpoint b:7", "b:7", None, False, None),  # one of several steps
        (f"--nnodes 2 --rdzv-endpoint b:7 {STORE}", "None", None, False, None),
        ("--nnodes 2 --node-rank 2 --master-addr a", "a:29500", 2, True, False),  # spares
        (f"JOB_COMPLETION_INDEX=2 --nnodes 2 {STORE}", "None", 2, True, False),
        (f"{STEP} SLURM_NODEID=2 --nnodes 2 --master-addr a", "a:29500", 2, True, None),
    ],
)
def test_who_runs_the_store(line: str, endpoint: str, node: int | None, fixed: bool, serves: bool | None) -> None:
    got = placed(line).rendezvous
    assert got is not None
    assert (str(got.endpoint), got.node, got.fixed, got.serves) == (endpoint, node, fixed, serves)


@pytest.mark.parametrize(
    ("line", "field", "value"),
    [
        ("--max_restarts 0", "restarts", 0),
        ("PET_MAX_RESTARTS=7 --restarts 1", "restarts", None),
        ("--shutdown-timeout 20 --grace 20", "grace", timedelta(seconds=20)),
        ("COXLESS_RUN_ID=a --rdzv-id b", "run_id", "b"),
        ("COXLESS_RUN_ID=a --rdzv-id none", "run_id", "a"),
        ("--master-addr a --master-port 7", "port", 7),
        ("--master-addr a --master-port 7", "host", "127.0.0.1"),
        ("--rdzv-backend c10d --rdzv-endpoint localhost:0", "port", 0),
        ("--rdzv-backend c10d --rdzv-endpoint localhost", "port", 0),
        (f"--nnodes 2:4 -n 8 {STORE}", "defaults", {"COXLESS_MIN_RANKS": "16", "COXLESS_JOIN_TIMEOUT": "30"}),
        (f"--nnodes 4:4 -n 8 {STORE}", "defaults", {}),
    ],
)
def test_the_other_flags_of_torchrun_are_translated(line: str, field: str, value: object) -> None:
    assert getattr(placed(line), field) == value


@pytest.mark.parametrize(
    ("line", "note"),
    [
        ("-t 3", "torchrun's --tee is ignored"),
        ("PET_ROLE=a", "torchrun's PET_ROLE is ignored"),
        ("--rdzv-conf read_timeout=5", "read_timeout in --rdzv-conf is ignored"),
        ("--standalone --rdzv-endpoint a:1", "--rdzv-endpoint is not used with --standalone"),
        (f"--nnodes 2 --master-addr a {STORE}", "--master-addr is not used, since a store is given"),
        (f"{STEP} --ranks 2 {STORE}", "SLURM_NODEID=1 is not read with --ranks"),
    ],
)
def test_what_has_no_effect_is_said(line: str, note: str) -> None:
    (said,) = placed(line).notes
    assert said.startswith(note)


@pytest.mark.parametrize(
    ("line", "error"),
    [
        ("--nproc-per-node 0", "--nproc-per-node 0 is not allowed"),
        ("--nproc-per-node tpu", "or one of gpu, xpu, cpu, auto"),
        ("--nproc-per-node xpu", "torch finds no such device"),
        ("PET_NNODES=two", "PET_NNODES=two is not allowed"),
        ("--nnodes 3:2", "--nnodes 3:2 is not allowed"),
        ("--nnodes '\x1b'", r"--nnodes '\\x1b' is not allowed"),
        ("--nnodes 999999999", "ranks that a crew can have"),
        ("--max-restarts -1", "--max-restarts -1 is not allowed"),
        ("--master-port 70000", "from 0 to 65535"),
        ("--master-addr a:1", "a port goes in --master-port"),
        ("--rdzv-endpoint etcd://me:secret@a/b", "--rdzv-endpoint etcd://a/b is not HOST or HOST:PORT"),
        ("--rdzv-backend etcd-v2", "name the store by --store"),
        ("--rdzv-conf 5", "not a list of KEY=VALUE"),
        ("--log-dir x", "--log-dir cannot be used with coxless, since it writes no log files"),
        ("PET_VIRTUAL_LOCAL_RANK=1", "PET_VIRTUAL_LOCAL_RANK cannot be used"),
        ("--node-rank 1", "without --nnodes there is only machine 0"),
        (f"--nnodes 1 --node-rank 1 {STORE}", "--nnodes 1 allows only machine 0"),
        (f"--nnodes 2 --first-rank 2 {STORE}", "--nnodes 2 allows only the machines 0 to 1"),
        (f"JOB_COMPLETION_INDEX=1 {STORE}", "does not tell how many machines there are: add --nnodes"),
        ("--nnodes 2 --node-rank 1", "give --store, or --master-addr"),
        (f"{STEP} --master-port 7", "SLURM_STEP_NUM_NODES=3 makes this a job of several machines"),
        (f"{STEP} SLURM_STEP_NUM_TASKS=24 {STORE}", "add --ntasks-per-node 1"),
        ("--nnodes 2 --rdzv-endpoint a:0", "cannot know which port is free"),
        ("-n 2 --first-rank 3 --nnodes 4", "--first-rank 3 is no multiple of the 2 ranks"),
        ("-n 2 --nproc-per-node 3", "--ranks 2 and --nproc-per-node 3 contradict"),
        ("--restarts 1 --max-restarts 2", "--restarts 1 and --max-restarts 2 contradict"),
        ("--run-id a --rdzv-id b", "--run-id a and --rdzv-id b contradict"),
        ("-n 2 --first-rank 0 --node-rank 1 --nnodes 2", "--first-rank 0 and --node-rank 1 contradict"),
        ("-n 2 --world-size 6 --nnodes 2", "--world-size 6 and --nnodes 2 with 2 ranks on each contradict"),
        ("--standalone --nnodes 2", "--standalone and --nnodes 2 contradict"),
        (f"--standalone {STORE}", "--standalone and --store contradict"),
        ("--port 1 --master-port 2", "--port 1 and port 2"),
    ],
)
def test_a_wrong_line_is_one_error_that_names_the_value(line: str, error: str) -> None:
    with pytest.raises(click.UsageError, match=error):
        placed(line)


def test_a_machine_beyond_nnodes_is_told_the_flags_that_add_its_ranks() -> None:
    with pytest.raises(click.UsageError, match="To add this machine to a running job") as refusal:
        placed(f"--nnodes 2 --nproc-per-node 4 --first-rank 8 {STORE}")
    added = placed(str(refusal.value).split("`")[1].replace("HOST:PORT", "s:1"))
    assert (added.first_rank, added.all_ranks, added.store, added.rendezvous) == (8, 12, "s:1", None)


def test_run_knows_every_flag_of_the_installed_torchrun() -> None:
    ours = {spelling: each for each in main.commands["run"].params for spelling in each.opts}
    for action in get_args_parser()._actions:
        for spelling in set(action.option_strings) - {"-h", "--help"}:
            option = ours[spelling.replace("_", "-")]
            assert option.is_flag == (action.nargs == 0), spelling
            has_variable = type(action).__name__ in ("env", "check_env")
            assert has_variable != (option.name.replace("_", "-") in torchrun_flags.WITHOUT_VARIABLE), spelling


def test_an_abbreviated_flag_is_not_taken_for_the_script() -> None:
    done = CliRunner().invoke(main, ["run", "--nproc=2", __file__])
    assert (done.exit_code, "No such option" in done.output, "--nproc-per-node" in done.output) == (2, True, True)
