"""What the launchers publish in the store for `coxless status`, for spares, and for each other's figures."""

import json
from contextlib import suppress

from coxless.errors import CoxlessError
from coxless.launcher.records import ACTIVITY, IDENTITY, STATUS, Announcement
from coxless.runtime.crew.crew import Crew
from coxless.runtime.crew.internals import withdraw
from coxless.savepoints.launcher.drivers.driver import Driver
from coxless.savepoints.launcher.lifecycle.events import View
from coxless.savepoints.records import Action

_SHOWN = 64
"""`coxless status` gets so many machines."""


class Bulletin:
    """One launcher's share. It does not wait for its writes."""

    def __init__(self, crew: Crew, launcher: Driver) -> None:
        self._crew, self._launcher = crew, launcher
        self._activity, self._count, self._has_record = "", 0, False

    def publish_activity(self) -> None:
        """Publish what only this launcher knows, if that has changed."""
        launcher, crew = self._launcher, self._crew
        transfers = [{"text": str(each)[:400], "blocks": each.blocks} for each in launcher.meter.long_ones()[:4]]
        trouble = launcher.history.unwritten[:1000] * launcher.state.checkpoints.failed
        findings = launcher.board.shown(launcher.state.ring.place)
        told = {"member": str(crew.member), "transfers": transfers, "unwritten": trouble, "findings": findings}
        if (text := json.dumps(told) if transfers or trouble or findings else "") != self._activity:
            self._activity = text
            crew.publish(ACTIVITY.format(launcher.job.ranks.start), text)

    def publish(self, view: View, *, ended: bool) -> None:
        """On several machines: update the metrics, and publish the job's figures if that is up to this launcher."""
        launcher, state, status = self._launcher, self._launcher.state, self._launcher.status()
        plan = state.recovery.plan
        if view.me.member == (plan.publisher if plan and plan.publisher in view.members else view.members[0]):
            status |= {
                "member": view.me.member,
                "ended": ended,
                "plans": state.ring.past.plans,
                "world_size": state.ring.start and state.ring.start.past.size,
                "full_size": launcher.job.world_size,
                "machines": [str(each)[:80] for each in state.machines[:_SHOWN]],
                "waiting": (launcher.news.waiting[:400] or None) if plan and plan.action is Action.WAIT else None,
            }
            self._count += 1
            self._crew.publish(STATUS, json.dumps(status))
            announcement = Announcement(self._count, None if ended else state.ring.past.identity)
            self._crew.publish(IDENTITY, json.dumps(announcement))
        else:
            withdraw(self._crew, STATUS, IDENTITY)
        self.publish_activity()

    def copy_faults(self) -> None:
        """Once a late machine trains: take over the job's earlier faults, since it may become the publisher."""
        history, start = self._launcher.history, self._launcher.state.ring.start
        if self._has_record or start is None or start.pause is None or not history.has_trained:
            return
        with suppress(CoxlessError, ValueError, LookupError, TypeError):
            told = json.loads(self._crew.published(STATUS) or "")
            if told["plans"] == start.past.plans and told["restarting"] is None:  # else it lacks the last fault
                with self._launcher.lock:
                    history.inherit_faults(int(told["failures"]), list(map(dict, told["faults"])))
                self._has_record = True
