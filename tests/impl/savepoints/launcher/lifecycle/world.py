"""Launchers' state machines in a world of plain values: no process, thread, file or clock."""

import math
import signal
from collections import defaultdict
from dataclasses import dataclass
from functools import reduce
from operator import attrgetter

from coxless.launcher.records import Machine
from coxless.savepoints.faults import Raised
from coxless.savepoints.launcher.lifecycle import checkpoints, control, hangs, rounds, tasks
from coxless.savepoints.launcher.lifecycle import effects as do
from coxless.savepoints.launcher.lifecycle import events as on
from coxless.savepoints.launcher.lifecycle.effects import Target
from coxless.savepoints.launcher.lifecycle.notices import Refused, Status
from coxless.savepoints.launcher.lifecycle.planning import Fallback, Limits
from coxless.savepoints.launcher.lifecycle.state import Launcher, Phase
from coxless.savepoints.launcher.lifecycle.transition import is_idle, transition
from coxless.savepoints.records import Pause

STALLS = math.inf
_NEW, _ENDED = on.RankStatus(), on.Process(0)
BUG = Raised("ValueError", "bad batch", "train.py:9", "Traceback of the bug", in_collective=False)
CLOSED = Raised("RuntimeError", "Connection closed by peer", "train.py:7", "", in_collective=True)
TIMED_OUT = CLOSED._replace(message="Timed out waiting")


@dataclass
class Rank:
    """A process. A test sets its fields."""

    status: on.RankStatus = _NEW
    process: on.Process = _ENDED
    raised: Raised | None = None
    began: float = 0.0
    asks: bool = False
    hangs: bool = False
    unkillable: bool = False
    has_loaded: bool = False

    def show(self, **fields):
        self.status = self.status._replace(**fields)

    def become(self, **fields):
        self.process = self.process._replace(**fields)

    def kill(self):
        self.process = on.Process(-signal.SIGKILL)

    @property
    def lives(self):
        return self.process.code is None


class Host:
    """A launcher and its ranks. `set_up`, `reading` and `resume` are the seconds that its next ranks take."""

    def __init__(self, job, place):
        size, self.job, self.name = job.ranks, job, f"{place}.{len(job.hosts)}"
        self.me = Machine(self.name, place * size, size, f"h{place}", secret=self.name)
        self.state = Launcher.new(range(place * size, (place + 1) * size), "job", job.now)
        self.ranks, self.log, self.alive, self.deaf = [Rank() for _ in range(size)], [], True, False
        self.set_up, self.reading, self.resume, self.place, self.skew = job.set_up, None, 0.0, "", 0
        self.restarts, self.polled, self.task_at, self.copy_failure = [0] * size, {}, 0.0, ""
        self.fails = self.drops = lambda order: False
        """Whether a write raises an error, and whether it returns and stores nothing."""
        self.folder_check = on.TaskDone()
        """None: it hangs."""
        self.dispatch(on.Protected(job.config, started=False))

    def effects(self, kind):
        return [each for _, each in self.log if isinstance(each, kind)]

    def times(self, kind):
        return [at for at, each in self.log if isinstance(each, kind)]

    @property
    def warnings(self):
        return "\n".join(each.text for each in self.effects(do.Warn))

    @property
    def commits(self):
        return [each.saved.step for each in self.effects(do.Committed)]

    @property
    def starts(self):
        """The step and the world size of each."""
        return [
            (each.plan.saved.step if each.plan.saved else 0, each.plan.past.size)
            for each in self.effects(do.BeginStart)
        ]

    @property
    def causes(self):
        return [each.plan.cause for each in self.effects(do.TellPlan) if each.plan.cause]

    @property
    def result(self):
        return self.state.end.result if self.state.ring.phase is Phase.LEFT else None

    def stop(self):
        self.dispatch(on.StopRequested(self.job.config.grace))

    def dispatch(self, event):
        self.state, _ = transition(self.state, on.Sampled(self.job.now, tuple(each.status for each in self.ranks)))
        would_sleep = isinstance(event, on.CrewIdle | on.ControlIdle) and is_idle(self.state)
        self.state, effects = transition(self.state, event)
        assert not (would_sleep and any(isinstance(each, do.CrewTask | do.ControlTask) for each in effects))
        self.log += [(self.job.now, each) for each in effects]
        for answer in [self._perform(each) for each in effects]:
            answer and self.dispatch(answer)
        return effects

    def _perform(self, effect):
        job = self.job
        match effect:
            case do.Granted(rank, step, _, slot):
                self.ranks[rank].asks = False
                self.ranks[rank].show(step=step)
                return slot is not None and on.Copied(rank, self.copy_failure, self.place, job.pause, job.size)
            case do.StartRanks(culprit=culprit):
                self.ranks = [Rank(process=on.Process(pids=(100 + n,)), began=job.now) for n in range(len(self.ranks))]
                self.restarts = [count + (rank == culprit) for rank, count in enumerate(self.restarts)]
            case do.Kill(rank) if not self.ranks[rank].unkillable and self.ranks[rank].process.code is None:
                self.ranks[rank].kill()
            case do.Abandon(rank):
                self.ranks[rank].kill()
            case do.RetireStart():
                for each in self.ranks:
                    each.status, each.raised = on.RankStatus(), None
            case do.Charge(rank):
                return on.Charged(job.backoff if self.restarts[rank] < job.restarts else None)
            case do.MeasureRoom(number, size):
                return on.RoomMeasured(number, size <= job.room)
            case do.DiscardBackup(saved):
                job.folders[Target.RESCUE, self.name].pop(saved, None)
            case _ if isinstance(effect, do.CrewTask):
                self.task_at = job.now if effect is self.state.ring.task else self.task_at

    # --- Its threads. Each returns whether it has done something

    def supervise(self):
        raised = tuple((n, each.raised) for n, each in enumerate(self.ranks) if each.raised)
        return self.dispatch(on.Polled(tuple(each.process for each in self.ranks), raised, **self.polled))

    def write(self):
        job, done = self.job, False
        for number, order, began, *_ in self.state.checkpoints.writes:
            seconds = job.write[order.target] * bool(order.parts and not order.fingerprints)
            folder = job.folders[order.target, self.name * (order.target is Target.RESCUE)]
            if seconds == STALLS:
                continue
            if order.read_only:
                newest = max(_whole(folder), key=lambda each: each.tick, default=None)
                done = [self.dispatch(on.WriteEnded(number, newest=newest))]
            elif checkpoints.write_of(self.state, number).cancelled or order.target in job.full or self.fails(order):
                done = [self.dispatch(on.WriteEnded(number, "it has failed"))]
            elif job.now < began + seconds + job.mirror * len(order.remote):
                self.dispatch(on.WriteMoved(number))
            else:
                folder[order.saved] |= set(() if order.fingerprints or self.drops(order) else order.parts)
                done = [
                    self.dispatch(on.WriteEnded(number, location="there" if order.saved in _whole(folder) else None))
                ]
        return done

    def notify(self):
        self.dispatch(on.ControlIdle())
        if (task := self.state.control.task) is not None:
            status = self._send(task) if isinstance(task, do.Send) else None
            self.dispatch(on.Answered(status if isinstance(status, Status) else None))
        return task

    def _send(self, task):
        answers = []
        for peer in (self.job.named(each.member) for each in ([task.peer] if task.peer else self.state.machines)):
            if peer is not self and (peer.deaf or not peer.alive):
                answers.append(Refused(None, "no answer"))
                continue
            peer.dispatch(on.Received(task.start, task.notice))
            answers.append(control.answer(peer.state, task.start, task.notice))
        return next((each for each in answers if isinstance(each, Refused)), None) or reduce(Status.reduced, answers)

    def take_part(self):
        place = attrgetter("ring.past", "ring.phase", "ring.view", "ring.task", "recovery.agenda")
        before, job = place(self.state), self.job
        self.dispatch(on.CrewIdle())
        task = self.state.ring.task
        if isinstance(task, do.Vote | do.Join):
            job.votes[self] = task
        elif tasks.is_interrupted(self.state):
            self.dispatch(on.Interrupted())
        elif job.is_doomed and not isinstance(task, do.Leave):
            self.dispatch(on.VoteNeeded())
        elif task is not None and (result := self._result(task)) is not None:
            self.dispatch(result)
        if job.votes.keys() - set(job.members) and self not in job.votes:
            self.dispatch(on.JoinerSeen())
        return place(self.state) != before or (task and not isinstance(task, do.Send) and not self.state.ring.task)

    def _result(self, task):
        job = self.job
        match task:
            case do.Send():
                return control.result_of(self._send(task))
            case do.Pull(saved, part, peer) if job.pulls_fail or part not in job.named(peer.member).state.parts_of(
                saved
            ):
                return on.TaskFailed("the connection is closed")
            case do.Pull() | do.Load():
                seconds = job.mirror if isinstance(task, do.Pull) else job.load
                return (
                    None if seconds == STALLS else on.TaskMoved() if job.now < self.task_at + seconds else on.TaskDone()
                )
            case do.CheckFolder():
                return self.folder_check
            case do.SendReport(report):
                pause = (start := self.state.ring.start) and Pause(self.state.starts.step, 0.0, 0.0)
                job.reports[self] = report._replace(
                    rendezvous_port=1, holds_lease=bool(start) and not job.full, pause=pause
                )
                if self is job.members[0] and len(job.reports) == len(job.members):
                    return on.Reported(tuple(job.reports.values()))
                return job.plan and on.Planned(job.plan)
            case do.OpenFolder():
                folder = job.folders[Target.CHECKPOINT, ""]
                saved = max(_whole(folder), key=lambda each: each.tick, default=None)
                return on.FolderOpened(Fallback(saved, "name", tuple(sorted(folder[saved]))) if saved else Fallback())
            case do.SendPlan(plan):
                job.plan = plan
                return on.Planned(plan)
        return on.TaskDone()

    def set_up_ranks(self):
        now, saved = self.job.now, self.state.latest
        for number, rank in enumerate(self.ranks):
            if rank.status.running or not rank.lives or rank.hangs or now < rank.began + self.set_up:
                continue
            if self.reading is not None and not rank.has_loaded:
                rank.has_loaded = now >= rank.began + self.set_up + self.reading
                self.dispatch(on.RankLoaded(number) if rank.has_loaded else on.BytesRead())
            elif not hangs.awaits_readers(self.state, number):
                runs, (tick, step) = (
                    now >= rank.began + self.set_up + self.resume,
                    saved[1:3] if saved else (0, self.skew),
                )
                rank.status = on.RankStatus(tick, tick, step, runs, 1, 0, 1, 1, True, runs)


def _whole(folder):
    return [saved for saved, parts in folder.items() if sum(stop - first for first, stop in parts) == saved.ranks]


class Job:
    """Its ranks step in lockstep. Times are seconds, and the other arguments are those of `Config`."""

    step_time, pause, set_up, mirror, load, backoff = 1.0, 0.01, 1.0, 0.0, 0.0, 0.0
    size, room, restarts, steps, tick = 1000, math.inf, 3, math.inf, 0.25
    pulls_fail, full = False, ()

    def __init__(self, machines=1, *, ranks=1, least=None, upload=None, **given):
        vars(self).update({name: given.pop(name) for name in list(given) if hasattr(Job, name)})
        limits = Limits(machines * ranks, least or machines * ranks, 300.0, 5.0, 120.0)
        self.config = on.Config(limits, machines == 1, checkpoints=upload is not None, **given)
        self.write = {Target.CHECKPOINT: upload, Target.RESCUE: 1.0}
        self.ranks, self.now, self.stepped_at, self.furthest = ranks, 0.0, 0.0, 0
        self.folders = defaultdict(lambda: defaultdict(set))
        self.hosts, self.members, self.votes, self.reports, self.plan = [], [], {}, {}, None
        self.strike = lambda: None
        for place in range(machines):
            self.add(place)

    def __getitem__(self, number):
        return self.hosts[number]

    def add(self, place):
        self.hosts.append(Host(self, place))
        return self.hosts[-1]

    def named(self, name):
        return next(each for each in self.hosts if each.name == name)

    @property
    def checkpoints(self):
        return sorted(each.step for each in _whole(self.folders[Target.CHECKPOINT, ""]))

    @property
    def rescued(self):
        """The steps that are whole if the rescue folders are copied into one."""
        merged = defaultdict(set)
        for host in self.hosts:
            for saved, parts in self.folders[Target.RESCUE, host.name].items():
                merged[saved] |= parts
        return sorted(each.step for each in _whole(merged))

    @property
    def is_doomed(self):
        return any(
            not each.alive or each.result or (each in self.votes and not self.votes[each].ok) for each in self.members
        )

    def run(self, seconds):
        end = self.now + seconds
        return self.until(lambda: self.now >= end, seconds + self.tick)

    def to_step(self, step):
        return self.until(lambda: self.furthest >= step)

    def to_the_end(self, within=1000):
        return self.until(lambda: all(each.result or not each.alive for each in self.hosts), within).run(self.tick)

    def until(self, done, within=1000):
        deadline = self.now + within
        while not done():
            assert self.now < deadline, "it has not happened in time"
            self.now += self.tick
            self._step()
            hosts, calm = [each for each in self.hosts if each.alive], 0
            for _ in range(100):
                busy = [
                    thread() for each in hosts for thread in (each.supervise, each.notify, each.take_part, each.write)
                ]
                calm = 0 if self._decide() or any(busy) else calm + 1
                if calm > any(each.state.rounds.facts.saved and not each.state.ring.task for each in hosts) * 3:
                    break
        return self

    def _decide(self):
        stayers = [each for each in self.members if each.alive and not each.result]
        if not self.votes or not all(each in self.votes for each in stayers):
            return False
        joiners, complete = [each for each in self.votes if each not in self.members], stayers == self.members
        votes = [self.votes[each] for each in stayers]
        committed, run = complete and all(each.ok for each in votes), all(each.ok or each.runs for each in votes)
        decision = on.Decision(committed, complete and not joiners, run, joined=bool(joiners))
        self.members = sorted(stayers + joiners, key=lambda each: each.me.first_rank)
        self.votes, self.reports, self.plan = {}, {}, None
        for each in self.members:
            view = on.View(each.me, tuple(member.name for member in self.members))
            each.dispatch(on.Joined(view) if each in joiners else on.Decided(decision, view))
        return True

    def _step(self):
        hosts = [each for each in self.members if each.alive and not each.state.leaving]
        for host in hosts:
            host.set_up_ranks()
        self.strike()
        ranks = [(host, number, rank) for host in hosts for number, rank in enumerate(host.ranks)]
        ready = [
            rank
            for host, number, rank in ranks
            if rank.lives and rank.status.running and number not in host.state.rounds.held
            if not (rank.asks or rank.hangs or rank.raised or rank.process.printed)
        ]
        for rank in (each for each in ready if each.status.tick >= self.steps):
            rank.process, rank.status = on.Process(0, finished=True), rank.status._replace(in_loop=0)
        if not ready or sum(each.lives for each in ready) != hosts[0].state.ring.past.size:
            self.stepped_at = self.now
        elif self.now >= self.stepped_at + self.step_time:
            self.stepped_at, tick, every = self.now, ready[0].status.tick + 1, self.config.every
            self.furthest = max(self.furthest, tick)
            for host, number, rank in ranks:
                rank.show(tick=tick, boundary=tick, step=rank.status.step + 1)
                wanted = tick == self.steps or bool(every and tick % every == 0)
                if wanted or tick >= rounds.due_ticks(host.state)[number]:
                    rank.asks = True
                    host.dispatch(on.Asked(number, tick, rank.status.step, wanted, tick == self.steps))
