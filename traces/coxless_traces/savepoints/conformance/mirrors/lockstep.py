"""Replays the model of a job on several machines on real launchers, and compares each step.

The trace supplies the model's inputs: who acts, which message arrives, when a timeout expires, and which machine is
blamed for a failure. All else comes from the library: savepoints and their copies, votes, decisions, recovery plans,
and checkpoint files.
"""

import logging
import os
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from coxless.savepoints.checkpoints import Saved
from coxless.savepoints.checkpoints.catalogue import Step, slots_of
from coxless.savepoints.checkpoints.stored_slots import StoredSlot
from coxless.savepoints.launcher.lifecycle import checkpoints, notices, tasks
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.notices import Refused
from coxless.savepoints.launcher.lifecycle.planning import Fallback
from coxless.savepoints.launcher.lifecycle.state import GroupPhase, Phase, Stage
from coxless.savepoints.records import Failure, Outcome, Report
from coxless.storage import disks, files
from coxless_model.checker.system import Action, State
from coxless_model.savepoints.mirrors import evidence, rescue
from coxless_model.savepoints.mirrors import state as model
from coxless_model.savepoints.mirrors.planning import COMPLETING, PATIENT, TRIAL
from coxless_model.savepoints.mirrors.writes import is_stored
from coxless_traces.conformance.scratch import scratch_folder
from coxless_traces.conformance.targets import Torch
from coxless_traces.savepoints.conformance.machine.lockstep import compare
from coxless_traces.savepoints.conformance.mirrors.crew import SteppedCrew
from coxless_traces.savepoints.conformance.mirrors.launcher import EXITED, KILLED, Record, SteppedLauncher, contents
from coxless_traces.savepoints.conformance.mirrors.plans import in_model_terms

_STARTS = 1000
"""The factor that packs a model savepoint's tick and start number into one step: `tick * _STARTS + start`.

Library and model then order savepoints alike.
"""
_ERROR = "an error that has come before"


def _saved(real: Saved) -> model.Saved:
    return model.Saved(real.tick, real.step % _STARTS, real.ranks)


def _as_copy(order: do.Order) -> model.Copy:
    return model.Copy(_saved(order.saved), frozenset(each.first for each in order.parts))


class JobLockstep:
    """Replays a model run of a multi-machine job on real launchers (the logic of `coxless run`), step by step.

    Each action of the model is carried out by the private method of the same name. A step raises Mismatch if the
    library differs from the model, and passes on any exception from the library.
    """

    def __init__(self, machines: int, target: Torch, recorder: Callable[[], Record] | None = None) -> None:
        """Start one launcher for each of `machines` machines, and let them form a crew on the store `target`.

        If given, `recorder` is called once for each new launcher, and returns the function that records its events.
        """
        self._opened, self._size, self._recorder, self._made = ExitStack(), machines, recorder, 0
        log = logging.getLogger("coxless")
        self._opened.callback(log.setLevel, log.level)
        log.setLevel(logging.CRITICAL)
        self._folder = self._opened.enter_context(scratch_folder())
        self._opened.callback(target.clear)
        self._crew = SteppedCrew(target, machines)
        self._launchers: dict[int, SteppedLauncher] = {}
        self._votes: dict[int, do.Vote] = {}
        self._names: dict[int, str] = {}
        self._before: model.Job
        self._iterate((), range(machines))

    def close(self) -> None:
        with self._opened:
            while self._launchers:
                self._launchers.popitem()[1].close()

    def step(self, before: State, action: Action, after: State) -> None:
        self._before, job = before.shared, after.shared
        getattr(self, f"_{action.name}")(action.rank, action.result, job)
        if job.ended:
            self._end(job)
            return
        if (actor := self._launchers.get(action.rank)) is not None:
            is_gone = job.machines[action.rank].at == model.ABSENT
            compare(f"whether machine {action.rank} leaves", actor.state.end.vacates, is_gone)
        for who, own in enumerate(job.machines):
            if own.at == model.ABSENT:
                self._crash(who)
            elif own != self._before.machines[who] or who == action.rank:
                self._compare(who, own, job)
        if action.name in ("upload", "drop_upload"):
            compare("the checkpoint", _newest(self._folder / "checkpoints"), job.checkpoint and job.checkpoint.saved)

    def _compare(self, who: int, own: model.Machine, job: model.Job) -> None:
        launcher = self._launchers[who]
        launcher.stalled_write = own.stalled == model.WRITE
        if own.at == model.TRAINING:
            launcher.move_to(own.passed + 1)
        if own.phase == model.FAILED and tasks.is_interrupted(launcher.state):
            launcher.dispatch(on.Interrupted())
        expected = next(iter(own.writes), None)
        # The library finds out only in a write that the folder has its parts.
        while (order := launcher.running_write()) and _as_copy(order) != expected and is_stored(job, _as_copy(order)):
            launcher.end_write()
        compare(f"the write of machine {who}", order and _as_copy(order), expected)
        state = launcher.state
        copies = {
            _saved(saved): ({each.first for each in parts}, committed) for saved, parts, committed in state.copies
        }
        compare(
            f"the memory of machine {who}",
            copies,
            {each.saved: (set(each.parts), each.committed) for each in own.copies},
        )
        if own.at != model.AWAY:
            compare(f"whether machine {who} trains", state.ring.phase is Phase.TRAINING, own.at == model.TRAINING)
        for saved, _, _ in state.copies:
            for ranks, (slot,) in launcher.driver.held(saved).parts.items():
                compare(f"part {ranks.start} on machine {who}", contents(slot), [saved.step, ranks.start])
        is_torn = any(each.torn and each.committed for each in own.copies)
        compare(f"whether a commit on machine {who} is torn", False, is_torn)  # each part has just been read

    # --- The crew

    def _vote(self, who: int, *, ok: bool) -> None:
        self._launchers[who].vote(ok=ok)
        self._votes[who] = self._launchers[who].task(do.Vote)

    def _vote_no(self, who: int, *_: Any) -> None:
        self._vote(who, ok=False)

    def _vote_ready(self, who: int, *_: Any) -> None:
        self._vote(who, ok=True)

    def _iterate(self, stayers: Sequence[int], joiners: Sequence[int]) -> on.Decision:
        """Run one crew iteration with the current members `stayers` and the new `joiners`, and return its decision.

        The joiners learn the decision at once. Each other launcher learns it when the replay later calls its `result`
        callback, since that is a separate step in the model.
        """
        decision, members = self._crew.decide({who: self._votes[who] for who in stayers}, joiners)
        compare("the members", members, sorted((*stayers, *joiners)))
        for who in (each for each in joiners if each not in self._launchers):
            self._made, self._names[who] = self._made + 1, f"{who}.{self._made}"
            record = self._recorder() if self._recorder else None
            self._launchers[who] = SteppedLauncher(who, self._size, self._names[who], self._crew, self._folder, record)
        seen = tuple(self._names[each] for each in members), self._crew.epoch, self._crew.iteration
        for who in self._launchers.keys() & members:
            launcher = self._launchers[who]
            launcher.result = partial(_tell, launcher, decision, *seen)
            if who in joiners:
                _tell(launcher, on.Decision(committed=False, same_members=False, missed=True), *seen)
        return decision

    def _decide(self, _: int, result: Any, job: model.Job) -> None:
        decision = self._iterate(*result)
        if job.decision is not None:
            counts = decision.committed and (decision.same_members or not self._before.plan)
            compare("whether the iteration counts", counts, job.decision.counts)

    def _learn(self, who: int, *_: Any) -> None:
        launcher = self._launchers[who]
        self._deliver_result(who)
        if launcher.state.group.phase is GroupPhase.DUE:
            launcher.wait(lambda: launcher.poll() is GroupPhase.RUNNING, "start the rank")
            launcher.driver.journal("resume", rank=0, saved=launcher.state.latest)

    # --- During a start

    def _write(self, who: int, tick: int, job: model.Job) -> None:
        self._launchers[who].write(tick, tick * _STARTS + job.start, whole=job.machines[who].phase != model.FAILED)

    _fail_write = _write

    def _pass_by(self, *_: Any) -> None:
        """Do nothing, for the model's actions that a launcher notices only in a later step.

        These are: a rank skips a savepoint (`pass_by`), a machine is asked to leave (`leave`), and the crew wrongly
        takes a machine for dead (`suspect`).
        """

    _leave = _suspect = _pass_by

    def _refused(self, who: int, _: Any, job: model.Job) -> None:
        launcher = self._launchers[who]
        launcher.node.perform(launcher.task(do.Send))
        matched = launcher.state.rounds.facts.stage is Stage.MATCHED
        compare("whether the machine before has this tick", matched, job.machines[who].phase == model.PULLING)

    def _begin_pull(self, who: int, _: Any, job: model.Job) -> None:
        self._refused(who, None, job)
        launcher = self._launchers[who]
        launcher.result = launcher.node.pull(launcher.task(do.Pull))

    def _deliver_result(self, who: int, *_: Any) -> None:
        """Complete the pending task of machine `who`: a savepoint transfer, a vote, or the wait for a recovery plan.

        The replay holds each such result back until the step in which the model delivers it.
        """
        result, self._launchers[who].result = self._launchers[who].result, None
        assert result is not None
        result()

    _end_pull = _deliver_result  # the model's action of that name

    def _fail_pull(self, who: int, *_: Any) -> None:
        self._launchers[who].dispatch(on.TaskFailed("the connection is closed"))

    def _broadcast(self, who: int, kind: type, deaf: Sequence[int] = ()) -> None:
        launcher, job = self._launchers[who], self._before
        compare("the notice", type((task := launcher.task(do.Send)).notice), kind)
        for each in job.ring:
            if job.machines[each].at == model.TRAINING and each not in deaf:
                answer = launcher.node.messenger.send(replace(task, peer=self._launchers[each].member.view.me))
                if isinstance(answer, Refused):
                    raise ConnectionError(answer.reason)
        launcher.dispatch(on.TaskFailed("a machine does not answer") if deaf else on.TaskDone())

    def _vote_yes(self, who: int, _: Any, job: model.Job) -> None:
        if who == job.ring[0] and self._launchers[who].state.rounds.facts.stage is not Stage.ANNOUNCED:
            self._broadcast(who, notices.Announce)
        self._vote(who, ok=True)

    def _abort(self, who: int, deaf: Sequence[int] | None, _: model.Job) -> None:
        self._broadcast(who, notices.Abort, deaf or ())
        compare("whether a vote follows the abort", self._launchers[who].state.ring.doomed, True)
        self._vote(who, ok=False)

    _lose_abort = _abort

    def _drop(self, who: int, *_: Any) -> None:
        launcher = self._launchers[who]
        launcher.wait(
            lambda: launcher.dispatch(on.CrewIdle()) or not launcher.state.rounds.ledger.round, "drop the round"
        )
        compare("the next task", launcher.state.ring.task, None)

    def _send_notices(self, who: int, done: Callable[[], object], what: str) -> None:
        launcher = self._launchers[who]

        def send() -> object:
            while not done() and (sent := launcher.dispatch(on.ControlIdle())):
                launcher.node.messenger.perform(*sent)
            return done()

        launcher.wait(send, what)

    def _archive(self, who: int, _: Any, job: model.Job) -> None:
        for each in map(self._launchers.__getitem__, job.ring):
            each.wait(lambda: checkpoints.is_due(each.state), "end its rest")  # noqa: B023
        self._send_notices(who, lambda: self._launchers[who].writes, "begin a checkpoint")

    def _upload(self, who: int, *_: Any) -> None:
        self._launchers[who].end_write()

    def _drop_upload(self, who: int, *_: Any) -> None:
        launcher = self._launchers[who]
        with patch.object(files, "flush", lambda file, _: os.ftruncate(file, 0)), patch.object(disks, "CACHED", 0):
            while launcher.running_write():
                launcher.end_write()

    def _dismiss(self, who: int, fate: str, job: model.Job) -> None:
        launcher = self._launchers[who]
        launcher.dispatch(on.QuorumLost())
        while launcher.running_write():
            launcher.end_write()
        launcher.dispatch(on.CrewLost("it was replaced", superseded=True, obsolete=True))
        _end_writes(launcher)
        self._crash(who)
        copy = [each for each in self._before.machines[who].copies if each.committed and each.parts][-1]
        step = copy.saved.tick * _STARTS + copy.saved.start
        is_kept = len(list(launcher.rescue.glob(f"savepoint-{step:09d}/*/*/part.json"))) == len(copy.parts)
        if fate == evidence.DELETES or not is_stored(job, copy):  # parts that the folder has need no second copy
            compare(f"whether machine {who} keeps its rescued copy", is_kept, fate == evidence.KEEPS)

    # --- The end of a start

    def _await_halt(self, who: int) -> None:
        launcher = self._launchers[who]
        launcher.wait(lambda: launcher.poll() and launcher.state.training.halt, "end the start")
        self._vote(who, ok=False)

    def _halt(self, who: int, *_: Any) -> None:
        self._launchers[who].stop()
        self._await_halt(who)

    def _fail_rank(self, who: int, *_: Any) -> None:
        self._launchers[who].process = KILLED
        self._await_halt(who)

    def _admit(self, who: int, *_: Any) -> None:
        launcher = self._launchers[who]
        launcher.dispatch(on.Received(launcher.state.ring.name, notices.EndStart(notices.Halt())))
        self._vote(who, ok=False)

    def _finish(self, who: int, _: Any, job: model.Job) -> None:
        for each in map(self._launchers.__getitem__, job.ring):
            each.process = EXITED
            each.poll()
        self._send_notices(who, lambda: self._launchers[who].state.training.halt, "finish")
        self._vote(who, ok=False)

    def _crash(self, who: int, *_: Any) -> None:
        if who in self._launchers:
            self._launchers.pop(who).close()

    def _stall(self, who: int, wait: str, _: model.Job) -> None:
        launcher = self._launchers[who]
        if wait == model.SET_UP:
            launcher.driver.start.running.clear()
        elif wait == model.KILL:  # a worker of the rank survives
            launcher.process, launcher.is_stuck = KILLED._replace(pids=(2,)), True
            self._await_halt(who)

    def _deadline(self, who: int, wait: str, _: model.Job) -> None:
        launcher = self._launchers[who]
        if wait == model.PULL:
            launcher.wait(lambda: tasks.is_interrupted(launcher.state), "give the mirror up", pulls=False)
            launcher.dispatch(on.Interrupted())
            compare("whether the wait is named", "no progress" in launcher.state.rounds.facts.reason, True)
        elif wait == model.WRITE:
            launcher.wait(lambda: launcher.running_write() is None, "give the write up")
        elif wait == model.KILL:
            launcher.wait(lambda: launcher.poll() and launcher.state.starts.broken, "give the rank up")
        else:
            self._await_halt(who)

    # --- Between two starts

    def _plan(self, first: int, mode: str, job: model.Job) -> None:
        members, leader = [self._launchers[each] for each in job.members], self._launchers[first]
        if any(each.state.ring.phase is Phase.WAITING for each in members):  # its end takes an iteration
            self._round(job.members, ok=False)
        for who, launcher in zip(job.members, members, strict=True):
            if job.machines[who].leaving:
                launcher.stop()
            launcher.wait(lambda: launcher.poll() is GroupPhase.DOWN or launcher.state.leaving, "end the rank")  # noqa: B023
            launcher.node.put_report(replace(launcher.task(do.SendReport), peers=()))
            launcher.result = partial(_read_plan, launcher)
        reported = leader.node.await_records()
        assert isinstance(reported, on.Reported)
        leader.dispatch(on.Reported(_in_mode(reported.reports, mode, self._size)))
        if isinstance(leader.state.recovery.agenda[-1], do.OpenFolder):
            fallback = leader.node.archiver.open(leader.task(do.OpenFolder).past, Fallback(), lambda: None)
            fallback = fallback if mode == COMPLETING else fallback._replace(incomplete=())
            # The model has no error for a folder with parts alone.
            leader.dispatch(on.FolderOpened(fallback._replace(progress=1 if job.progress else None, error="")))
        leader.member.put(plan := leader.task(do.SendPlan).plan)
        leader.result = lambda: leader.dispatch(leader.node.planned(plan))
        compare("the plan", in_model_terms(plan, _saved), job.plan)

    _read_plan = _deliver_result

    def _round(self, members: Sequence[int], *, ok: bool) -> None:
        for who in members:
            self._vote(who, ok=ok)
        self._iterate(members, ())
        for who in members:
            self._deliver_result(who)

    def _fetch(self, who: int, part: int, job: model.Job) -> None:
        launcher, task = self._launchers[who], self._launchers[who].task(do.Pull)
        compare("the part", task.part.first, part)
        if launcher.state.recovery.failures and task.slot is None and job.plan:  # the library tries the sources in turn
            source = next(each.sources[0] for each in job.plan.parts if each.part == part)
            task = replace(task, peer=self._launchers[source].member.view.me)
        launcher.node.pull(task)()

    def _fail_fetch(self, who: int, *_: Any) -> None:
        self._launchers[who].task(do.Pull)
        if not self._launchers[who].state.recovery.failures:  # in the model a machine never gives up
            self._fail_pull(who)
        self._vote(who, ok=False)

    def _end(self, job: model.Job) -> None:
        """Replay the end of the job, and compare the files on disk and each launcher's outcome with the model.

        The first machine makes sure that the training state is on disk, a failed write is retried, and all leave.
        """
        for who in job.present:
            self._deliver_result(who)
        if job.present != job.members:
            self._end_after_a_loss(job)
            return
        plan, leader = self._before.plan, self._launchers[job.members[0]]
        self._last_vote(job.members, "finds the state in a folder")
        is_written = job.checkpoint and plan and job.checkpoint.saved == plan.saved
        if not (job.unwritten and is_written):  # after a failed write the library rescues before it asks that folder
            compare("the rescued state", _newest(leader.rescue), job.rescued)
        if leader.state.ring.phase is Phase.RETRYING:
            if not is_written:
                self._compare_exit(job.members[0], job)  # a model that exits with 0 now lacks the evidence
            for what in ("tries again", "has written", "finds the checkpoint"):
                self._last_vote(job.members, what)
        if plan and (retried := rescue.with_retries(job, plan)).checkpoint != job.checkpoint:
            job = retried._replace(success=evidence.success(retried, plan, ""))
        for who in job.members:
            _end_writes(self._launchers[who])
            self._compare_exit(who, job)
            ending = self._launchers[who].task(do.Leave).ending
            compare("the outcome", ending and str(ending.outcome), job.outcome)
            self._launchers[who].driver.journal("left", outcome=job.outcome, cancelled=False)
        compare("the checkpoint", _newest(self._folder / "checkpoints"), job.checkpoint and job.checkpoint.saved)

    def _last_vote(self, members: Sequence[int], what: str) -> None:
        """Run one of the crew iterations with which the launchers shut down, which have no step in the model.

        Raises Mismatch if the vote of one of `members` says that it has given up. `what` describes, for that message,
        what each machine should be doing.
        """
        for who in members:
            _end_writes(self._launchers[who])
        for who in members:
            launcher = self._launchers[who]
            vote = self._votes[who] = launcher.task(do.Vote)
            launcher.driver.journal.vote(launcher.member.iteration, launcher.member.view, vote)
            compare(f"whether machine {who} {what}", vote.ok or vote.runs, True)
        self._iterate(members, ())
        for who in members:
            self._deliver_result(who)

    def _compare_exit(self, who: int, job: model.Job) -> None:
        state, plan = self._launchers[who].state, self._before.plan
        if plan is None or plan.saved is None:
            return
        result = None if state.ring.phase is Phase.RETRYING else state.end.result
        exits_with_0 = result is not None and result.outcome is Outcome.FINISHED
        # After a loss the library is stricter: it remembers a later final savepoint, or has no word of the commit.
        final = state.checkpoints.final
        if exits_with_0 or (len(plan.parts) == plan.saved.ranks and not (final and final.tick > plan.saved.tick)):
            compare(f"whether machine {who} exits with 0", exits_with_0, job.success is not None)

    def _end_after_a_loss(self, job: model.Job) -> None:
        """Replay the end of a job that loses a machine after its last vote, and compare the newest state on disk."""
        if not rescue.is_needed(self._before):
            return
        for who in set(job.members) - set(job.present):
            self._crash(who)
        survivors = [self._launchers[who] for who in job.present]
        for who, launcher in zip(job.present, survivors, strict=True):
            _end_writes(launcher)
            self._votes[who] = launcher.task(do.Vote)
        self._iterate(job.members, ())
        for who, launcher in zip(job.present, survivors, strict=True):
            self._deliver_result(who)
            _end_writes(launcher)
            launcher.task(do.Vote if launcher.state.ring.phase is Phase.RETRYING else do.Leave)
        kept = max(filter(None, map(_newest, (self._folder / "checkpoints", survivors[0].rescue))), default=None)
        promised = max(filter(None, (job.rescued, job.checkpoint and job.checkpoint.saved)), default=None)
        compare("the newest state in a folder", kept, promised)


def _end_writes(launcher: SteppedLauncher) -> None:
    while not (launcher.state.ring.task or launcher.state.ring.phase is Phase.RETRYING):
        launcher.end_write() if launcher.running_write() else launcher.dispatch(on.CrewIdle())


def _tell(
    launcher: SteppedLauncher, decision: on.Decision, members: tuple[str, ...], epoch: str, iteration: str
) -> None:
    task, member = launcher.state.ring.task, launcher.member
    if not isinstance(task, do.Join | do.Vote):  # it was left behind before its vote
        launcher.vote(ok=launcher.state.ring.phase is Phase.WRITING)
    member.view, member.iteration = on.View(member.view.me, members, epoch), iteration
    launcher.dispatch(on.Joined(member.view) if isinstance(task, do.Join) else on.Decided(decision, member.view))


def _read_plan(launcher: SteppedLauncher) -> None:
    launcher.dispatch(launcher.node.await_records())


def _in_mode(reports: Sequence[Report], mode: str, machines: int) -> tuple[Report, ...]:
    """Return the machines' status reports, edited so that the library plans the same kind of recovery as the model.

    `mode` is the model's choice: for example, restart at once, wait for missing machines ("patient"), or move the ranks
    to other machines after a repeated error ("trial"). `machines` is the job's full number of machines.
    """
    past = max((each.past for each in reports), key=lambda each: each.plans)
    past = past._replace(machines=len(reports), size=machines, errors=(_ERROR,), trial=None, completed=None)
    failures = [Failure(reports[0].machine.member, 0, _ERROR, _ERROR), *[None] * len(reports[1:])]
    return tuple(
        each._replace(past=past, ran=mode == TRIAL, waited=0.0 if mode == PATIENT else 100.0, failure=failure)
        for each, failure in zip(reports, failures, strict=True)
    )


def _newest(folder: Path) -> model.Saved | None:
    """Return the newest complete checkpoint in `folder`, or None. Raises Mismatch if its files hold the wrong data."""
    for path in sorted(folder.glob("savepoint-*/manifest.json"))[-1:]:
        for found in Step(folder, path.parent.name, ()).found.values():
            if found.manifest is not None:
                for rank, name in slots_of(found.manifest.parts).items():
                    slot = StoredSlot(path.parent / name, found.manifest.files[name].size, found.saved.number)
                    compare(f"the file {name}", contents(slot), [found.saved.step, rank])
                return _saved(found.saved)
    return None
