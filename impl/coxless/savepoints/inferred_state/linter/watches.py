"""What one loop has changed outside of the explicit state."""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, override

from torch.optim.lr_scheduler import LRScheduler

from coxless._internal.introspection import frames
from coxless.savepoints._internal.clocks import clock_of
from coxless.savepoints._internal.introspection.kinds import Global, Kind, fields, kind_of
from coxless.savepoints.inferred_state.linter.advice import Advice, for_change, for_variable, label
from coxless.savepoints.inferred_state.script import frame_variables
from coxless.savepoints.inferred_state.script.liveness import place_of
from coxless.savepoints.inferred_state.variables.carrier import carrier_of
from coxless.savepoints.inferred_state.variables.in_place import InPlace
from coxless.savepoints.rank.extensions.layer import Training
from coxless.savepoints.rank.extensions.variables import Variables
from coxless.savepoints.rank.loops.position import RANGE
from coxless.savepoints.rank.parts.part import LoopStart


class Watch:
    """The objects that a training reaches."""

    who = "the training"

    def __init__(self, training: Training, loop: LoopStart, of_trainer: list[object]) -> None:
        self._client, self._inferred, self._carrier = training.client, loop.variables, carrier_of(loop.variables)
        self._tracked = set(map(id, [*training.things.given, *of_trainer]))
        self.temporaries: set[tuple[int, str]] = set()
        """The variables that each iteration of this loop or of one within assigns anew, with the id of their code."""
        self._in_place = InPlace(training.tensors.state_dict, self._carrier.uncarried)
        self._in_place.watch(0, "", self._carrier.baseline)

    def findings(self, lost: list[str]) -> Iterator[Advice]:
        """Yield all that has changed so far. lost: grows during this call."""
        baseline, changes = self._carrier.baseline, self._inferred.state_dict()["changes"]
        paths = [key[2] for each in self._in_place.state_dict(1) for key in each]
        paths += [path for path in lost if path in baseline.objects or path.rpartition(".")[0] in baseline.objects]
        # The search skips torch's schedulers, whose `state_dict` is complete.
        paths += [path for path, each in self._carrier.objects.items() if issubclass(type(each), LRScheduler)]
        for path, change in changes.items():
            watched = baseline.watched[id(baseline.objects[path])]
            if change[0] != "fields" or watched.kind is Kind.MAPPING:
                paths.append(path)
                continue
            for key in (*change[1][::2], *change[2]):
                if clock_of(now := fields(watched.value).get(key), self._client.began):
                    continue
                if type(watched.value) is Global:
                    yield for_variable(label(path), watched.fields_before.get(key), now)
                else:
                    paths.append(path if watched.kind is Kind.CELL else f"{path}.{key}")
        for path in paths:
            if id(baseline.objects.get(path)) not in self._tracked:
                yield for_change(path, baseline.objects, self._tracked)


class LoopWatch(Watch, Variables):
    """Also the variables of a script's loop."""

    def __init__(self, training: Training, loop: LoopStart, explicit: Variables, ended: Callable[..., None]) -> None:
        """explicit: what the engine saves of this loop without the linter."""
        super().__init__(training, loop, [])
        self._explicit = explicit
        frame = loop.frame
        assert frame is not None
        self.who, self._ended, self._depth = f"the loop at {frames.line_of(frame)}", ended, loop.depth
        self._is_range, self._first_step = loop.name.startswith(RANGE), training.client.step
        self._frame, self._code = id(frame), id(frame.f_code)  # the frame itself would keep the loop's iterator
        self._head = head = place_of(frame.f_code, frame.f_lasti)
        self._first = frame_variables.read(frame, head.live)
        self.temporaries = {(self._code, name) for name in head.made_anew & head.assigned}

    @override
    def findings(self, lost: list[str]) -> Iterator[Advice]:
        yield from super().findings(lost)
        head = self._head
        for frame in (each for each in frames.stack() if (id(each), id(each.f_code)) == (self._frame, self._code)):
            for name, now in sorted(frame_variables.read(frame, head.live).items()):
                first = self._first.get(name)
                if (name not in head.assigned and now is first) or clock_of(now, self._client.began):
                    continue
                if (
                    id(now) in self._tracked
                    or kind_of(type(now)) is Kind.REPORTER
                    or self._carrier.uncarried.resumes(now)
                ):
                    continue
                advice = for_variable(name, first, now)
                if (self._code, name) not in self.temporaries:
                    yield advice
                elif not self._depth and name in head.live_after:
                    yield advice._replace(remedy=f"a resume at the loop's end would miss it, so {advice.remedy}")

    @override
    def state_dict(self) -> dict[str, Any]:
        return self._explicit.state_dict()

    @override
    def load_state_dict(self, tree: Mapping[str, Any], *, only_carried: bool = False) -> None:
        self._explicit.load_state_dict(tree)

    @override
    def close(self) -> None:
        self._ended(self, has_trained=self._is_range or self._client.step > self._first_step)
        self._inferred.close()
