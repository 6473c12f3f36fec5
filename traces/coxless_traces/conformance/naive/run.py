"""A run of the naive protocol in lockstep: its generators take each step of the model on a real store."""

from coxless_model.checker.system import Action, State
from coxless_model.registry.causes import varied
from coxless_model.spec.naive import Naive
from coxless_model.testing.run import Failure, Option, Run
from coxless_traces.conformance.naive import translation
from coxless_traces.conformance.naive.replay import Differs, NaiveReplay
from coxless_traces.conformance.targets import Target


class LockstepRun(Run):
    """A run of the naive protocol's model that also takes each step on a real store, and fails if the two differ."""

    def __init__(self, system: Naive, target: Target) -> None:
        super().__init__(system)
        self._replay = NaiveReplay(system, target)

    def take(self, option: Option) -> None:
        before = self.state
        super().take(option)
        try:
            self._follow(before, option.action, option.after)
        except Differs as error:
            title = "the real store differs from the model"
            self.failure = Failure(self.trace, title, str(error), store=self._replay.target.name)

    def close(self) -> None:
        self._replay.close()

    def _follow(self, before: State, action: Action, after: State) -> None:
        self._replay.take(action, varied(self.system, before, action))
        held, wanted = translation.normal(self._replay.target.contents()), translation.contents(after)
        for key in sorted(held.keys() | wanted.keys()):
            if held.get(key) != wanted.get(key):
                real, model = (each.get(key, "nothing") for each in (held, wanted))
                raise Differs(f"after {action.name} the key {key} holds {real}; the model says {model}")
        process = after.ranks[action.rank]
        if (
            process.at in ("train", "done")
            and (entered := self._replay.ranks[action.rank].iteration) != process.iteration
        ):
            raise Differs(f"rank {action.rank} is in iteration {entered}; the model says {process.iteration}")
