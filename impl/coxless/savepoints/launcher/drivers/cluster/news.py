"""Tells the user what the plans say. Each launcher does, since its log may be the only one that is left."""

import logging

from coxless.launcher.records import Machine
from coxless.savepoints.faults import Fault
from coxless.savepoints.launcher.drivers.history import History
from coxless.savepoints.launcher.drivers.job import Job
from coxless.savepoints.launcher.lifecycle.planning import parts_of
from coxless.savepoints.records import Action, Plan

logger = logging.getLogger(__name__)


class News:
    """It says each thing once."""

    def __init__(self, job: Job, history: History) -> None:
        self._job, self._history, self._report = job, history, job.report
        self.waiting = ""
        """Why the job does not start."""
        self._running: dict[Machine, int] = {}
        """The machines of the last start that are still there, with their first ranks."""
        self._told_cause = False
        self._arguments: dict[str, Machine] = {}
        """The first machine that has had each digest of the script's arguments."""

    def tell(self, plan: Plan, step: int, since: float, *, first: bool) -> None:
        """Report the events of a plan that counts.

        Args:
            plan: The plan.
            step: Where the last start has ended.
            since: From when it has made no progress, on time.monotonic().
            first: This machine has taken part in no start.
        """
        present, departures = {each.secret for each in plan.machines}, dict(plan.departures)
        fault = plan.cause and Fault(plan.cause.rank, plan.cause.reason, None)
        for machine in [each for each in self._running if each.secret not in present]:
            rank = self._running.pop(machine)
            self._report("machine_lost", None, f"{machine} is lost", host=machine.host)
            fault = Fault(rank, f"was lost with {machine}", None)
        renamed = {each.secret: each for each in plan.machines}  # a new store gives each member a new name
        self._running = {renamed[each.secret]: rank for each, rank in self._running.items()}
        for machine in self._running:
            if departures.get(machine.member):
                fault = fault or Fault(self._running[machine], f"was left out with {machine}", None)
        if fault is not None and not self._told_cause:
            self._told_cause = True
            self._history.fault(fault, plan.cause.step if plan.cause and first else step, since)
        if first and plan.pause is not None and plan.action is not Action.WAIT:
            self._history.inherit(*plan.pause)
        for machine in plan.machines:
            if (reason := departures.get(machine.member)) is not None:
                self._running.pop(machine, None)
                kept = f", and has handed over the savepoint of step {plan.saved.step}" if plan.saved else ""
                text = f"{machine} is left out: {reason}" if reason else f"{machine} was told to stop{kept}"
                self._report("machine_left", None, text, host=machine.host, reason=reason)
        self.waiting = plan.note if plan.action is Action.WAIT else ""
        if plan.action is Action.START:
            self._tell_start(plan)
        elif self.waiting:
            self._report("job_waiting", None, plan.note, reason=plan.note)
        elif plan.note:
            self._report("savepoint_lost", None, plan.note, reason=plan.note)

    def _tell_start(self, plan: Plan) -> None:
        job, count, size = self._job, len(plan.machines), plan.past.size
        self._running = {each: part.first for each, part in zip(plan.machines, parts_of(plan.machines), strict=True)}
        self._told_cause, step = False, plan.saved.step if plan.saved else 0
        if job.alone:
            return
        text = (
            f"{'1 machine starts' if count == 1 else f'{count} machines start'} {size} of {job.world_size} ranks from "
            f"step {step}{'' if plan.saved else ', since there is no savepoint and no checkpoint'}"
        )
        self._warn_of_arguments(plan)
        if plan.past.trial is not None:
            text += f": {plan.note}"
        elif plan.note:
            self._report("savepoint_lost", None, plan.note, reason=plan.note)
        self._report(
            "job_starting", None, text, position=step, world_size=size, job=plan.past.job, plan=plan.past.plans
        )

    def _warn_of_arguments(self, plan: Plan) -> None:
        known, count = self._arguments, len(self._arguments)
        for machine in plan.machines:
            known.setdefault(machine.arguments, machine)
        if len(known) > max(count, 1):
            first, *_, last = known.values()
            logger.warning(
                "the script has other arguments on %s than on %s. If they matter to the training, its result changes: "
                "give all machines the same command",
                *(last, first),
            )
