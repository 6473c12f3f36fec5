"""Savepoints as the `Extension` of a supervisor."""

from collections.abc import Callable, Mapping
from typing import override

from coxless.launcher.command_line import arguments_of, project_of, script_of
from coxless.launcher.extension import Extension, Launch, Status
from coxless.launcher.standby.seeding import seed_variable
from coxless.savepoints.entropy import rank_seed
from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.drivers.keeper import Keeper
from coxless.savepoints.launcher.lifecycle.events import Fatal
from coxless.savepoints.launcher.rank_group import RankGroup
from coxless.savepoints.launcher.seeds import first_entropy, hash_variable
from coxless.savepoints.launcher.sources import LedgerManifest
from coxless.savepoints.messages import ADDRESS
from coxless.savepoints.seeding import seed_rank


class Savepoints(Extension):
    """Listens for a rank that calls `track`, and from then on restarts all ranks together."""

    is_listening = True
    modules = (
        "coxless.savepoints.rank.track",
        "coxless.savepoints.rank.engine",
        "coxless.savepoints.inferred_state.plugin",
    )

    def __init__(self, launch: Launch) -> None:
        self._launch = launch
        self.keeper = Keeper(_job_of(launch))
        self._group: RankGroup | None = None

    @property
    @override
    def status(self) -> Status:
        keeper, group = self.keeper, self._group
        status = Status(failure=keeper.failure, vacates=keeper.driver.state.end.vacates)
        if group is None:
            return status
        status = status._replace(in_charge=True, is_calm=group.is_calm, store=group.store, reason=group.reason)
        if keeper.driver.job.alone:
            return status
        return status._replace(ranks=keeper.start.ranks, world_size=keeper.start.world_size)

    @override
    def variables(self, rank: int, environment: Mapping[str, str]) -> dict[str, str]:
        return {ADDRESS: self.keeper.address()} | hash_variable(self.keeper.entropy, rank, environment)

    @override
    def seeding(self, rank: int) -> dict[str, str]:
        return seed_variable(seed_rank, rank_seed(self.keeper.entropy, rank))

    @override
    def take_over(self, *, is_known: bool) -> bool:
        if self._group is not None or not (self.keeper.protects or is_known):
            return False
        launch = self._launch
        self._group = RankGroup(launch.ranks, self.keeper, launch.start_rank, launch.write, launch.console)
        return True

    @override
    def poll(self, *, standby_pending: bool) -> None:
        assert self._group is not None
        self._group.poll(standby_pending=standby_pending)

    @override
    def wait(self, seconds: float) -> None:
        assert self._group is not None
        self._group.wait(seconds)

    @override
    def wake(self) -> None:
        self.keeper.driver.wakeup.set()

    @override
    def note_suspension(self) -> None:
        if self._group is not None:
            self._group.was_suspended = True

    @override
    def fail(self, reason: str) -> None:
        self.keeper.driver.dispatch(Fatal(reason))

    @override
    def before_sigterm(self, grace: Callable[[], float]) -> None:
        if self._group is not None:
            self._group.take_last(grace)
        self.keeper.allow_sigterm()

    @override
    def after_sigterm(self) -> None:
        self.keeper.resume_ranks()

    @override
    def close(self, cancelled: Callable[[], bool], *, finished: bool) -> bool:
        self.keeper.close(cancelled, finished=finished)
        return self.keeper.rescued

    @override
    def say_last_words(self) -> None:
        self.keeper.say_last_words()


def _job_of(launch: Launch) -> Job:
    settings, first, recorder = launch.settings, launch.ranks[0].number, launch.events.recorder
    return Job(
        ranks=range(first, first + len(launch.ranks)),
        world_size=launch.world_size,
        store=launch.store,
        run_id=launch.run_id,
        script=script_of(launch.command) if len(launch.ranks) < launch.world_size else "",
        settings=settings,
        rescue=launch.rescue,
        report=launch.events.report_savepoints,
        arguments=arguments_of(launch.command),
        drills=settings.drill(),
        grace=launch.grace,
        record=recorder.write if recorder else None,
        line=launch.line,
        failover=launch.failover,
        entropy=first_entropy(None if launch.is_declared else settings.checkpoint()),
        manifest=LedgerManifest(launch.sources, project_of(launch.command)),
        auth_token=launch.auth_token,
        tenancy=launch.tenancy,
    )
