"""Two replicas of two shards under faults. The reference is the unmodified script with torchrun's variables."""

import pytest

from coxless_traces.testkit import CrewFailed, fail_every_collective, kill_at
from tests.impl.training.elastic.sharded.scripts import PLAIN, PRELOAD, assert_same, before, ported, result_in

pytestmark = [pytest.mark.processes, pytest.mark.slow]
_usual = {}


@pytest.fixture
def usual(torchrun, tmp_path_factory):
    """What the unmodified script leaves, with some flags."""

    def result(*flags, ranks=4):
        if (flags, ranks) not in _usual:
            folder = tmp_path_factory.mktemp("plain")
            torchrun(ranks, [PLAIN, *flags], replica_size=2, preload=PRELOAD, cwd=folder)
            _usual[flags, ranks] = result_in(folder)
        return _usual[flags, ranks]

    return result


@pytest.fixture
def job(crew, tmp_path):
    """Runs the ported script."""

    def run(*faults, flags=(), ranks=4, options="", changes=(), replica_size=2, **more):
        script = [ported(tmp_path, options, changes), *flags]
        return crew(ranks, script, *faults, replica_size=replica_size, preload=PRELOAD, cwd=tmp_path, **more)

    return run


@pytest.mark.long_after_first
@pytest.mark.parametrize("flags", [(), ("bfloat16", "hook")], ids=["mesh", "bfloat16-hook"])
def test_kills_in_training_evaluation_and_saving_change_no_bit(job, usual, tmp_path, flags):
    kills = {"forward@2": 0, "updated@5": 3, "saving@0": 0, "evaluating@1": 1, "ending@0": 2}
    faults = [kill_at(f"place.{place}", rank=rank) for place, rank in kills.items()]
    job(*faults[: 2 if flags else None], flags=flags)
    assert_same(result_in(tmp_path), usual(*flags))


@pytest.mark.long
def test_a_fault_at_every_collective_changes_no_bit(job, usual, tmp_path):
    """Of the set-up, a step, an evaluation with its save, and the end of the function."""
    ended = job(fail_every_collective(positions={0, 2, 5, 16}), options="max_attempts=1000")
    assert_same(result_in(tmp_path), usual())
    assert len(ended.failed) >= 30 and {each.rank for each in ended.failed} == {0, 1, 2, 3}
    names = {each.name for each in ended.failed}
    assert names >= {"vote", "all_gather_single", "reduce_scatter_single", "allreduce", "gather", "scatter"}


@pytest.mark.long
def test_two_replicas_that_lose_different_shards_at_once_need_no_checkpoint(job, usual, tmp_path):
    job(kill_at("place.updated@6", rank=0), kill_at("place.updated@6", rank=3))
    assert_same(result_in(tmp_path), usual())


@pytest.mark.long
def test_without_waiting_one_replica_goes_on_with_the_same_global_batch_until_the_other_is_back(job, usual, tmp_path):
    tells = before("    model = build(mesh)\n", "    print('size', size)\n")
    comes_late = before(
        "flags = set(",
        "while os.environ['TORCHELASTIC_RESTART_COUNT'] != '0' and not os.path.exists('come'):\n"
        "    __import__('time').sleep(0.05)\n",
    )
    calls_it = before(
        "            loss.backward()\n",
        "            if size == 2 and scheduler.last_epoch == 9:\n"
        "                open('come', 'a').close()\n"
        "                (driver,) = coxless.training.elastic.decorator._joined\n"
        "                driver.crew.await_return({0}, timedelta(minutes=2))\n",
    )
    kill, changes = kill_at("place.forward@5", rank=1), [tells, comes_late, calls_it]
    ended = job(kill, flags=["no-dropout"], options="wait=timedelta(0)", changes=changes)
    assert ended.output[2].splitlines() == ["size 4", "size 2", "size 4"]
    assert_same(result_in(tmp_path), usual("no-dropout"), 1e-4)


@pytest.mark.long
def test_one_replica_goes_back_to_a_checkpoint_of_which_it_has_all_shards(job, usual, tmp_path):
    job(
        kill_at("place.forward@9", rank=1),
        kill_at("place.ending@0", rank=0),
        ranks=2,
        options="checkpoint='saved', every=4",
    )
    assert_same(result_in(tmp_path), usual(ranks=2))


@pytest.mark.long
def test_two_replicas_go_on_from_the_checkpoint_of_one(job, usual, tmp_path):
    same = {"flags": ["no-dropout"], "options": "checkpoint='saved', every=4"}
    with pytest.raises(CrewFailed, match="will not all be started again"):
        job(kill_at("place.forward@7", rank=1), ranks=2, restart=False, **same)
    ended = job(changes=[before("            loss.backward()\n", "            print(scheduler.last_epoch)\n")], **same)
    assert 3 <= int(ended.output[3].split()[0]) <= 7
    assert_same(result_in(tmp_path), usual("no-dropout"), 1e-4)


@pytest.mark.long
def test_one_replica_without_a_checkpoint_fails_loudly(job, tmp_path):
    with pytest.raises(CrewFailed, match=r"a shard of the model is lost.*--checkpoint"):
        job(kill_at("place.forward@9", rank=1), ranks=2)
    assert not (tmp_path / "result.pt").exists()


@pytest.mark.long
def test_a_sharded_model_on_a_flat_crew_is_refused_before_it_trains(job):
    with pytest.raises(CrewFailed, match="coxless run --sharded"):
        job(ranks=2, replica_size=None, options="max_attempts=1")


@pytest.mark.long
def test_replicas_that_differ_in_one_shard_are_found(job):
    own = ('torch.manual_seed(mesh.get_local_rank("shard"))', "torch.manual_seed([0, 1, 0, 2][dist.get_rank()])")
    with pytest.raises(CrewFailed, match=r"DivergedError.*rank 1 at position .*; rank 3 at position"):
        job(changes=[own])


@pytest.mark.long
def test_no_fault_at_a_line_or_a_collective_changes_the_files(differential, tmp_path):
    options = {"kinds": ["kill", "error"], "points": 2, "ignore": ["epoch*"]}
    assert differential(4, ported(tmp_path), replica_size=2, preload=PRELOAD, **options).tried
