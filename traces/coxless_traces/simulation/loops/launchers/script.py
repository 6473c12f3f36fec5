"""The script of a rank: steps in lockstep. Its whole state is its position."""

import math
from functools import partial

from coxless.errors import CoxlessError
from coxless.savepoints import calls, trees
from coxless.savepoints.faults import Raised
from coxless.tracking.client.client import Client
from coxless_traces.simulation.loops.launchers.lan import Lan
from coxless_traces.simulation.loops.launchers.observer import Launcher, Observer, Start
from coxless_traces.simulation.loops.savepoints.script import COLLECTIVE_TIMEOUT, CollectiveError, collective, wake

STEP = 1.0
"""Seconds."""


class Script:
    """What all processes of the script have in common."""

    def __init__(self, lan: Lan, observer: Observer) -> None:
        self._lan, self._scheduler, self._observer = lan, lan.scheduler, observer
        self._starts: dict[str, Start] = {}

    def main(self, launcher: Launcher) -> None:
        me = self._scheduler.running()
        new = Start(int(me.environment["WORLD_SIZE"]), self._scheduler.now)
        start = self._starts.setdefault(me.environment["COXLESS_STORE"], new)
        start.launchers.append(launcher)
        me.at_end.append(partial(wake, self._lan, start.arrived))
        try:
            collective(self._lan, start.arrived, start.size, math.inf)
            client = Client()
            try:
                self._train(client, start, launcher)
            except (CollectiveError, OSError) as error:
                raised = Raised(type(error).__name__, str(error), "train.py:1", "", isinstance(error, CollectiveError))
                client.call(calls.Failed(raised))
        except CoxlessError as error:
            if "is gone" not in str(error):
                raise
        raise SystemExit(1)

    def _train(self, client: Client, start: Start, launcher: Launcher) -> None:
        position = 0
        if saved := client.resume:
            position = trees.rebuilt(saved[client.rank % len(saved)].index.tree, str)["position"]
            if client.reads_remotely:
                client.call(calls.Loaded())
        self._observer.resumed(launcher, start, position)
        client.running()
        while True:
            self._scheduler.sleep(STEP)
            collective(self._lan, start.arrived, start.size, COLLECTIVE_TIMEOUT)
            position += 1
            if client.reached(stepped=True, wanted=False, final=False):
                if client._grant is not None:
                    self._observer.saved(client._grant.number, start, position)
                client.save({"position": position}, {}, [position])
